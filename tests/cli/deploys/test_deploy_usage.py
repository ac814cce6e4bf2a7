"""Invalid arguments of `dws deploy` and `dws release`."""

from pathlib import Path

import pytest

from tests.cli.fake_client import FakeClient, Run


@pytest.mark.parametrize(
    ("flags", "code", "why"),
    [
        ("--to /blog --exclude *", 1, "no files"),
        ("--to /blog --grace 3", 2, "no unit"),
        ("--to /blog --keep 30d", 2, "--keep"),
        ("--to /blog --preview-name=", 2, "invalid preview name"),
        ("--to https://example.org/blog", 2, "is a URL"),
        ("--to /_dws/s3/x", 2, "reserved"),
        ("--to /blog/_dws-releases", 2, "reserved"),
        ("--to /1/2/3/4/5/6/7/8/9", 2, "8 folders"),
        ("--to /blog --gateway nowhere", 2, "not a URL"),
    ],
)
def test_deploy_rejects_invalid_options_with_a_reason(
    run: Run, client: FakeClient, flags: str, code: int, why: str
) -> None:
    client.take = lambda step: pytest.fail(f"{step} was sent")
    Path("index.html").write_text("hello")
    result = run("deploy", ".", *flags.split())
    assert (result.exit_code, why in result.stderr) == (code, True), result.stderr


@pytest.mark.parametrize("words", ["/blog", "7 /blog", "/blog v7"])
def test_release_command_requires_a_release_number(run: Run, words: str) -> None:
    result = run("release", *words.split())
    assert (result.exit_code, "must be a release number" in result.stderr) == (2, True), result.stderr
