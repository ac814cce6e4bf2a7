"""`dws trace` on real processes: reads, puts, a server killed in the middle, a balancer that is not there.

The command runs in this process, with an observer in between that acts at an exact message, so that nothing
here depends on how fast a page is.
"""

import json
import random
from collections.abc import Callable
from itertools import accumulate
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

import dws
from dws.cli import exits
from dws.cli.program import program
from dws.cli.session import Session
from dws.protocol.limits import MIB
from patterns.line import FAR_BYTES
from tests.support.launcher.launch import NodeCluster
from tests.support.waiting import until

Make = Callable[..., NodeCluster]
Rows = list[dict[str, Any]]

CHUNKS = 40
KILLED_AFTER = 20
"""Replies: lookup, digests, then pieces."""


class Interposed:
    """Hands on what the client tells its observer; after so many replies, acts once."""

    def __init__(self, observer: Any, replies: int, act: Callable[[], None]) -> None:
        self._observer = observer
        self._left = replies
        self._act = act

    def __getattr__(self, name: str) -> Any:
        return getattr(self._observer, name)

    def received(self, *arguments: Any) -> None:
        self._observer.received(*arguments)
        self._left -= 1
        if not self._left:
            self._act()


def trace(
    running: NodeCluster, *arguments: str, replies: int = 0, act: Callable[[Any], None] | None = None
) -> tuple[int, str]:
    """(exit code, standard output). act: is given the trace, after so many replies."""

    def connect(balancer: str, observer: Any = None, **options: Any) -> dws.Client:
        watching = observer
        if act is not None:
            watching = Interposed(observer, replies, lambda: act(observer.trace))
        return dws.connect(balancer, observer=watching, **options)

    result = CliRunner().invoke(program, ["trace", *arguments, "-b", running.endpoint], obj=Session(connect))
    return result.exit_code, result.stdout


def rows_of(out: str) -> Rows:
    return [json.loads(line) for line in out.splitlines()]


def brief(rows: Rows) -> list[tuple[str, str]]:
    return [(row["event"], row["message"]) for row in rows if row["event"] != "end"]


def served_by(trace_: Any) -> str:
    """The web server that is read from."""
    return next(leg.peer for leg in trace_.legs.values() if leg.message == "read")


@pytest.mark.slow
def test_trace_shows_every_message_of_a_get_and_a_put(cluster: Make, tmp_path: Path) -> None:
    running = cluster(webservers=2)
    (tmp_path / "a.txt").write_bytes(b"a" * 5000)

    code, out = trace(running, "put", str(tmp_path / "a.txt"), "--json")
    rows = rows_of(out)
    assert code == exits.OK
    assert brief(rows)[:5] == [
        ("sent", "ping"), ("reply", "pong"), ("sent", "reserve"), ("reply", "reserved"), ("sent", "commit"),
    ]  # fmt: skip
    brought = [row for row in rows[:-1] if row["event"] == "sent" and row["message"] == "commit"]
    assert [row["data_bytes"] for row in brought] == [5000, 5000]
    assert {row["to"] for row in brought} == {"ROUTER web-1", "ROUTER web-2"}
    outcomes = [row["content"]["state"] for row in rows[:-1] if row["message"] == "outcome"]
    # It asks for news of the copies and for the end, and may be told of the end in both answers.
    assert outcomes[-1] == "visible" and set(outcomes[:-1]) <= {"open", "visible"}
    assert rows[-1]["error"] == "" and rows[-1]["repeated"] == rows[-1]["errors"] == 0

    code, out = trace(running, "get", "/a.txt", "--json")
    rows = rows_of(out)
    assert code == exits.OK
    assert brief(rows) == [("sent", "locate"), ("reply", "located"), ("sent", "read"), ("reply", "data")]
    # The times are in order, and each reply is that of its request.
    assert [row["at_s"] for row in rows[:4]] == sorted(row["at_s"] for row in rows[:4])
    assert [row["id"] - rows[0]["id"] for row in rows[:4]] == [0, 0, 1, 1]
    assert (rows[3]["data_bytes"], rows[-1]["requests"], rows[-1]["in_a_row"]) == (5000, 2, 2)

    code, out = trace(running, "get", "/none")
    assert code == exits.NOT_FOUND
    assert "there is no such file" in out and "failed     after " in out and "1 request, " in out

    # And without a balancer.
    running.kill("balancer")
    code, out = trace(running, "get", "/a.txt", "--timeout", "5")
    assert code == exits.UNREACHABLE
    assert out.count("✗ ROUTER balancer") == 2
    assert out.count("! retry: the balancer did not reply in 2 s") == 2
    assert "1 still pending at the end (#3 locate)" in out
    assert "no answer from the balancer at " in out


@pytest.mark.slow
def test_trace_shows_the_backup_job_of_a_put_and_heartbeats(cluster: Make, tmp_path: Path) -> None:
    running = cluster(webservers=2, direct_uploads=False)
    (file := tmp_path / "a.txt").write_bytes(b"a")

    rows = rows_of(trace(running, "put", str(file), "--json")[1])[:-1]
    [primary] = {row["peer"] for row in rows if row["message"] == "commit"}
    [backup] = set(running.webservers) - {primary}
    jobs = [(row["from"], row["to"], row["content"]) for row in rows if row["event"] == "job"]
    assert jobs == [("PUSH balancer", f"PULL {backup}", {"source": primary})]
    assert trace(running, "put", str(file), "--to", "/b")[1].count("PUSH → PULL web-") == 1

    def shows_both_servers() -> bool:
        out = trace(running, "heartbeats", "--for", "0.3s")[1]
        return all(f"SUB ← PUB {name} " in out for name in running.webservers)

    until(shows_both_servers, "a heartbeat of each server")
    running.kill(backup)
    running.wait_servers(lambda known: known[backup].state != "alive", "the server is missed")
    beats = until(lambda: rows_of(trace(running, "heartbeats", "--for", "0.3s", "--json")[1]), "a heartbeat")
    assert {row["server"]["name"] for row in beats} == {primary}


@pytest.mark.slow
def test_trace_shows_the_failover_when_a_server_is_killed_during_a_read(cluster: Make, seed: int) -> None:
    running = cluster(webservers=2)
    with running.client() as client:
        client.put({"/large": random.Random(seed).randbytes(CHUNKS * MIB)})
    killed: list[str] = []

    def kill(seen: Any) -> None:
        killed.append(served_by(seen))
        running.kill(*killed)

    code, out = trace(running, "get", "/large", "--json", "--all", replies=KILLED_AFTER, act=kill)
    assert code == exits.OK
    rows = rows_of(out)
    end = rows.pop()
    [dead] = killed
    [other] = set(running.webservers) - {dead}
    late = [row for row in rows if row["event"] == "expired" and row["peer"] == dead]
    assert late and all(row["took_s"] >= 1.0 for row in late)
    answered = {row["id"]: row["data_bytes"] for row in rows if row["event"] == "reply"}
    reads = [row for row in rows if row["event"] == "sent" and row["message"] == "read"]
    lost = {row["content"]["offset"] for row in reads if row["id"] not in answered}
    # What was lost, and nothing else, is asked of the other on that account.
    moved = [row for row in rows if row["note"].startswith(f"failover to {other}: {dead} did not reply in ")]
    assert {row["content"]["offset"] for row in moved} == lost
    assert all(row["to"] == f"ROUTER {other}" for row in moved)
    assert end["moved"] >= len(moved) and end["error"] == ""
    came = sorted((row["content"]["offset"], answered[row["id"]]) for row in reads if row["id"] in answered)
    assert [offset for offset, _ in came] == [0, *accumulate(size for _, size in came)][:-1]
    assert sum(size for _, size in came) == CHUNKS * MIB
    assert 0 < end["outstanding_bytes_max"] <= FAR_BYTES
