"""The ways to name a new version of dws."""

from pathlib import Path

import pytest

from dws.errors import ConfigError
from dws.installation.sources import Source

ARCHIVE = "example.org/dws_cluster-1-py3-none-any.whl"


@pytest.mark.parametrize(
    ("text", "location"),
    [
        ("https://git.example.org/team/dws.git@v1", "git+https://git.example.org/team/dws.git@v1"),
        (" HTTPS://git.example.org/team/dws\n", "git+https://git.example.org/team/dws"),
        ("git+ssh://git@example.org/dws.git", "git+ssh://git@example.org/dws.git"),
        ("git@example.org:team/dws.git@main", "git+ssh://git@example.org/team/dws.git@main"),
        (f"https://{ARCHIVE}#sha256=0", None),
    ],
)
def test_url_becomes_one_that_pip_takes(text: str, location: str | None) -> None:
    assert Source.parse(text) == Source(location or text)


def test_file_becomes_an_absolute_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "-my dws.whl").touch()
    assert Source.parse("-my dws.whl[fsspec,reload]") == Source(f"{tmp_path}/-my dws.whl", "[fsspec,reload]")


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "no file"),
        ("dws-cluster", "no file"),
        (f"http://{ARCHIVE}", "https"),
        ("git://a/b", "https"),
    ],
)
def test_source_that_could_be_a_strangers_code_is_refused(text: str, reason: str) -> None:
    with pytest.raises(ConfigError, match=reason):
        Source.parse(text)
