"""dws token: what it prints, and what it refuses."""

import json
import time
from datetime import UTC, datetime
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from dws.auth.keys import ClusterKeys
from dws.auth.tokens import check
from dws.cli import exits
from dws.cli.program import program
from dws.web.s3.auth import access_keys

NOW = datetime.now(UTC)


@pytest.fixture
def keys(tmp_path: Path) -> Path:
    path = tmp_path / "keys"
    ClusterKeys.new(NOW).save(path)
    return path


def token(*arguments: str) -> Result:
    return CliRunner(env={"DWS_CONFIG": "", "DWS_KEYS": ""}).invoke(program, ["token", *arguments])


def test_token_is_printed_to_stdout_and_its_grants_to_stderr(keys: Path) -> None:
    began = time.time()
    result = token(
        "--write", "/site/", "--read", "internal", "--read", "/_dws/", "--for", "30d", "--keys", str(keys)
    )
    assert result.exit_code == exits.OK
    grant = check(result.stdout.strip(), ClusterKeys.load(keys).valid(NOW), NOW.timestamp())
    assert (grant.write, grant.read) == (("/site/",), ("/internal/", "/_dws/"))
    # A token's times are whole seconds.
    assert int(began) <= grant.until - 30 * 86_400 <= time.time()
    assert "may write below /site/\nmay read below /internal/, /_dws/\nuntil " in result.stderr
    assert result.stdout.strip() not in result.stderr


def test_token_json_includes_the_grants_and_the_expiry(keys: Path) -> None:
    told = json.loads(token("--read", "/a", "--for", "1h", "--json", "--keys", str(keys)).stdout)
    assert (told["write"], told["read"]) == ([], ["/a/"])
    assert datetime.fromisoformat(told["until"]) > NOW


@pytest.mark.parametrize(
    ("arguments", "why"),
    [
        (["--for", "1h"], "no access given; pass --write PREFIX or --read PREFIX"),
        (["--write", "/a/"], "Missing option '--for'"),
        (["--write", "/a/", "--for", "soon"], "'soon' is not a duration"),
        (["--write", "/a/", "--for", "0"], "at least 1s, up to 3660d"),
        (["--write", "", "--for", "1h"], "expected a name prefix"),
        (["--write", "/a/../b/", "--for", "1h"], "has a '..' segment"),
        (["--write", "/a/", "--for", "1h"], "creating a token requires the cluster's keys"),
    ],
)
def test_token_command_rejects_invalid_arguments_with_a_reason(arguments: list[str], why: str) -> None:
    result = token(*arguments)
    assert result.exit_code == exits.USAGE
    assert why in result.stderr
    assert not result.stdout


@pytest.mark.parametrize("bucket", ["/a,b/", "a,b", "s3://a,b"])
def test_s3_token_is_printed_as_aws_environment_variables(keys: Path, bucket: str) -> None:
    result = token("--s3", bucket, "--s3-read", "/", "--for", "90d", "--keys", str(keys))
    told = dict(line.split("=") for line in result.stdout.splitlines())
    grant, secret = access_keys.check(told["AWS_ACCESS_KEY_ID"], ClusterKeys.load(keys).secrets, time.time())
    assert secret == told["AWS_SECRET_ACCESS_KEY"]
    assert (grant.write, grant.read) == (("/a,b/",), ("/",))
    assert "may write below /a,b/\n" in result.stderr


@pytest.mark.parametrize(
    ("arguments", "why"),
    [
        (["--s3", "/a/b/"], "to whole buckets: use /a/"),
        (["--s3", "/_dws/"], "invalid bucket name"),
        (["--s3", "/a/", "--read", "/a/"], "--s3 and --s3-read cannot be combined"),
        (["--s3", "a" * 40, "--s3", "b" * 40], "(limit: 128)"),
    ],
)
def test_token_command_rejects_invalid_s3_grants(keys: Path, arguments: list[str], why: str) -> None:
    result = token(*arguments, "--for", "1h", "--keys", str(keys))
    assert (result.exit_code, result.stdout) == (exits.USAGE, "")
    assert why in result.stderr
