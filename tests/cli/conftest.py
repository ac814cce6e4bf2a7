"""`dws` as the tests here run it: on a `FakeClient`, in an empty directory."""

from contextlib import nullcontext
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from click.testing import CliRunner, Result

from dws.cli.program import program
from dws.cli.session import Session
from dws.settings.resolution import SETTINGS
from tests.cli.fake_client import FakeClient, Run


@pytest.fixture
def client() -> FakeClient:
    return FakeClient()


@pytest.fixture
def run(client: FakeClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Run:
    """Runs `dws` in an empty directory with no settings but those the test makes."""
    for setting in SETTINGS.values():
        monkeypatch.delenv(setting.variable, raising=False)
    for variable in ("DWS_CONFIG", "XDG_CONFIG_HOME"):
        monkeypatch.delenv(variable, raising=False)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setattr("dws.settings.resolution.SYSTEM_FILE", tmp_path / "none.toml")
    # The records and the pipelining of bulk changes need a real client; see tests/bulk.
    monkeypatch.setattr("dws.bulk.executor.Claim", lambda *_: Mock(held=lambda **_: nullcontext()))
    monkeypatch.setattr("dws.bulk.executor.balancer_time", AsyncMock(return_value=0.0))
    monkeypatch.setattr("dws.bulk.executor.log_period", AsyncMock())
    monkeypatch.setattr("dws.bulk.executor.log_if_possible", AsyncMock())
    monkeypatch.setattr("dws.bulk.executor.Plan.window", 1)
    work = tmp_path / "work"
    work.mkdir()
    monkeypatch.chdir(work)

    def invoke(*arguments: str, stdin: bytes | None = None) -> Result:
        return CliRunner().invoke(program, arguments, obj=Session(client.connect), input=stdin)

    return invoke


@pytest.fixture
def statuses(client: FakeClient, monkeypatch: pytest.MonkeyPatch) -> list:
    """Return a list for the successive results of `client.status`. An exception in it is raised."""
    results = []

    def status():
        if isinstance(result := results.pop(0), BaseException):
            raise result
        return result

    monkeypatch.setattr(client, "status", status)
    monkeypatch.setattr("dws.cli.nodes.maintenance._POLL_INTERVAL_S", 0.0)
    return results
