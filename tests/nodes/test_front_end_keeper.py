"""The list of front ends outlasts a balancer's restart, and reaches the standbys."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from dws.balancer.front_ends import FrontEndRegistry
from dws.nodes.front_end_keeper import FrontEndKeeper
from dws.protocol.messages import Error, encode
from tests.balancer.test_front_ends import beat, registry_of, states
from tests.doctor.rules.test_cluster import status

LEADER = "tcp://leader:5600"


def standby() -> Mock:
    return Mock(front_ends=FrontEndRegistry(), log_refusal=lambda: Error("try-again", "", leader=LEADER))


def test_standby_copies_the_leaders_list_and_has_it_after_a_restart(tmp_path: Path) -> None:
    keeper = FrontEndKeeper(tmp_path, standby(), calls := Mock(), 0)
    keeper.poll(0)
    keeper.poll(1)
    assert [call.args[0] for call in calls.call.call_args_list] == [LEADER]
    keeper.on_reply(memoryview(encode(status(front_ends=registry_of((0, beat())).status(10)))), 1)
    keeper.on_reply(None, 2)
    keeper.close(2)
    FrontEndKeeper(tmp_path, restarted := standby(), calls, 0)
    assert states(restarted.front_ends, 0) == "a dead"


def test_damaged_file_does_not_stop_the_balancer(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "front-ends.json").write_bytes(b"[[\xff")
    FrontEndKeeper(tmp_path, standby(), Mock(), 0)
    assert "cannot read" in caplog.text
