"""`dws rebalance`: it waits for the end, says how far it is, and begins again with a new balancer."""

import json
from typing import Any

from dws import errors
from dws.protocol.messages import ClusterStatus, RebalanceStatus
from tests.cli.fake_client import FakeClient, Run


def spread(copied: int, running: bool = True, text: str = "", epoch: int = 3) -> ClusterStatus:
    told = FakeClient().status()
    told.epoch = epoch
    told.rebalance = RebalanceStatus(running, copied, copied * 1024, 3.0, 3072.0, 0.5, text)
    return told


def test_rebalance_reports_progress_until_completion(
    run: Run, client: FakeClient, statuses: list[Any]
) -> None:
    statuses += [spread(9), errors.Unreachable("no answer"), spread(12), spread(20, False, "they are even")]
    result = run("rebalance")
    assert result.exit_code == 0 and client.rebalances == [False] and not statuses
    for part in ("9 files, 9.0 KiB copied, 3 files/s, uneven by 50%", "still trying: no answer", "12 files"):
        assert part in result.stderr
    assert "20 files" in result.stdout and "ended: they are even" in result.stdout


def test_rebalance_is_requested_again_after_a_balancer_restart(
    run: Run, client: FakeClient, statuses: list[Any]
) -> None:
    new = [spread(0, False, epoch=4), spread(0, epoch=4), spread(5, False, "they are even", epoch=4)]
    statuses += [spread(9), *new]
    assert run("rebalance").exit_code == 0
    assert client.rebalances == [False, False] and not statuses


def test_rebalance_json_prints_one_line_per_poll(run: Run, statuses: list[Any]) -> None:
    statuses += [spread(9), spread(20, False, "they are even")]
    lines = [json.loads(line) for line in run("rebalance", "--json").stdout.splitlines()]
    assert [(line["running"], line["copied"]) for line in lines] == [(True, 9), (False, 20)]


def test_interrupted_rebalance_prints_the_stop_command(run: Run, statuses: list[Any]) -> None:
    statuses += [spread(5), KeyboardInterrupt()]
    result = run("rebalance")
    assert result.exit_code == 130 and "stop it with `dws rebalance --stop`" in result.stderr


def test_rebalance_supports_the_no_wait_and_stop_options(run: Run, client: FakeClient) -> None:
    assert "rebalance started" in run("rebalance", "--no-wait").stdout
    assert json.loads(run("rebalance", "--no-wait", "--json").stdout)["running"]
    assert run("rebalance", "--stop").exit_code == 0
    assert client.rebalances == [False, False, True]


def test_status_shows_the_progress_of_a_running_rebalance(run: Run, statuses: list[Any]) -> None:
    statuses += [spread(9, text="old copies are being dropped"), spread(0, running=False)]
    assert "rebalance 9 files, 9.0 KiB copied" in run("status").stdout
    assert "rebalance" not in run("status").stdout, "nobody has asked for it"
