"""The refusals of `dws upgrade`. tests/systemd/test_upgrade.py runs it."""

import os

import pytest

from dws.cli.upgrade.command import _can_return
from dws.cli.upgrade.probe import Description
from dws.errors import DwsError
from tests.cli.fake_client import Run

OLD = Description("1.0", {"catalog": 5})
URL = "https://git.example.org/dws.git"


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (["upgrade", URL], "must run as root"),
        (["upgrade", "dws-cluster"], "give the path of a wheel"),
        (["upgrade", URL, "--python", "python0"], "there is no program python0"),
        (["-b", "tcp://127.0.0.1:1", "upgrade", URL], "-b does not apply"),
    ],
)
def test_upgrade_is_refused_with_its_reason(
    run: Run, monkeypatch: pytest.MonkeyPatch, arguments: list[str], reason: str
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    result = run(*arguments)
    assert result.exit_code and reason in result.stderr


@pytest.mark.parametrize(
    ("formats", "can_return"),
    [({"catalog": 5}, True), ({"catalog": 6}, False), ({"catalog": 5, "log": 1}, False)],
)
def test_host_can_return_only_if_no_format_changes(formats: dict[str, int], can_return: bool) -> None:
    assert _can_return(OLD, Description("1.1", formats)) is can_return


@pytest.mark.parametrize(
    ("new", "reason"),
    [
        (Description("0.9", {"catalog": 4}), "cannot read the catalog"),
        (Description("2", {}, "no key"), "no key"),
    ],
)
def test_version_that_cannot_start_here_is_refused(new: Description, reason: str) -> None:
    with pytest.raises(DwsError, match=reason):
        _can_return(OLD, new)
