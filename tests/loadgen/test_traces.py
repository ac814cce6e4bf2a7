"""Traces and lists of names: what is recorded is what is read, in order; what is none is refused."""

import json
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from loadgen import traces
from loadgen.plan import Kind, Plan, PlanError, file_of, in_turn
from loadgen.scenarios import Done, PageRequest, PageRequests, Scenario, Turns
from loadgen.talk import Work
from loadgen.traces import (
    VERSION,
    Header,
    Recorder,
    check_recordable,
    downloads_of,
    merge,
    read_names,
    read_trace,
)
from tests.loadgen.builders import finished

NAMES = [f"/p/{number}" for number in range(50)]


class Pages(Scenario):
    """Asks for pages as a real one does, and has them at once. asked: without those of the warm-up."""

    def __init__(self, work: Work, thread: int, turns: Turns | None) -> None:
        self._requests = PageRequests(work, thread, turns)
        self.asked: list[PageRequest] = []
        self._is_warm = False

    def make(self, kind: Kind) -> PageRequest:
        return self._requests.make(kind)

    def restart(self) -> None:
        self._is_warm = True
        self._requests.restart()

    def perform(self, request: PageRequest) -> Done:
        if self._is_warm:
            self.asked.append(request)
        return Done(len(request), 0)


def ran(work: Work) -> list[Pages]:
    made: list[Pages] = []
    turns = Turns(work) if work.rounds else None

    def scenario(work: Work, thread: int) -> Pages:
        made.append(Pages(work, thread, turns))
        return made[-1]

    team = finished(work, scenario)
    assert team.fault() is None
    return made


def test_each_upload_takes_a_random_sample_of_all_local_files() -> None:
    files = [(f"{number}.html", f"/site/{number}.html") for number in range(27)]
    plan = Plan(request="upload", count=40, clients=2, threads=4, files=10)
    made = ran(Work(plan, 0, "", 30.0, [], files, "/load"))
    samples = [frozenset(request.values()) for one in made for request in one.asked]
    assert [len(it) for it in set(samples)] == [10] * 40
    assert frozenset.union(*samples) == {Path(path) for _, path in files}


def recorded(tmp_path: Path, plan: Plan) -> tuple[Path, list[Pages]]:
    parts, path = tmp_path / "parts", tmp_path / "trace"
    parts.mkdir()
    made: list[Pages] = []
    for client in range(plan.clients):
        made += ran(Work(plan, client, "", 30.0, NAMES, [], "/load", record=str(parts)))
    merge(parts, path, Header(VERSION, "test", plan=plan))
    return path, made


@pytest.mark.parametrize("rate", [None, 5000.0])
def test_trace_records_every_measured_request_in_time_order(tmp_path: Path, rate: float | None) -> None:
    plan = Plan(request="mixed", count=60, clients=2, threads=3, files=4, rate=rate, warmup_s=0.05)
    path, made = recorded(tmp_path, plan)
    read = read_trace(str(path))
    assert len(read) == 120
    assert [one.at_s for one in read] == sorted(one.at_s for one in read)
    assert read[0].at_s >= 0
    wanted = Counter(json.dumps(list(request)) for one in made for request in one.asked)
    assert Counter(json.dumps(one.names) for one in read) == wanted
    assert {(one.client, one.thread) for one in read} <= {(c, t) for c in range(2) for t in range(3)}
    for one in read:
        assert one.sizes == ([plan.size_bytes] * 4 if one.kind == "upload" else [])
    header = json.loads(path.read_bytes().splitlines()[0])
    assert (header["trace"], header["complete"], header["plan"]["files"]) == (VERSION, True, 4)


def test_files_that_are_uploaded_are_recorded_with_their_sizes(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_bytes(b"12345")
    recorder = Recorder(str(tmp_path), Plan(clients=1, threads=1), 0, 0)
    recorder.note(0.5, "upload", {"/load/a.txt": tmp_path / "a.txt", "/load/b": b"12"})
    recorder.close()
    merge(tmp_path, tmp_path / "trace", Header(VERSION))
    (one,) = read_trace(str(tmp_path / "trace"))
    assert (one.at_s, one.names, one.sizes) == (0.5, ["/load/a.txt", "/load/b"], [5, 2])


def test_trace_over_the_request_limit_is_truncated_and_marked_incomplete(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(traces, "REQUESTS_MAX", 20)
    path, _ = recorded(tmp_path, Plan(count=11, clients=2, threads=1))
    assert json.loads(path.read_bytes().splitlines()[0])["complete"] is False
    assert len(read_trace(str(path))) == 20
    with path.open("ab") as file:
        file.write(b'{"at_s":9,"kind":"download","names":["/a"]}\n')
    with pytest.raises(PlanError, match=r"too many requests \(limit: 20\)"):
        read_trace(str(path))


def test_trace_downloads_are_replayed_in_recorded_order(tmp_path: Path) -> None:
    path, _ = recorded(tmp_path, Plan(count=30, clients=1, threads=1, files=3, request="mixed"))
    downloads = [one.names for one in read_trace(str(path)) if one.kind == "download"]
    rounds = downloads_of(("trace", str(path)), 3)
    assert rounds == downloads
    plan = Plan(count=len(rounds), clients=1, threads=1, choice=f"trace:{path}", warmup_s=0.02)
    (made,) = ran(Work(plan, 0, "", 30.0, NAMES, [], "", rounds=rounds))
    assert made.asked == downloads


def test_replayed_requests_are_assigned_to_clients_round_robin() -> None:
    rounds = [[f"/{number}"] for number in range(7)]
    nexts = [in_turn(rounds, Plan(clients=3), client) for client in range(3)]
    asked = [following()[0] for _ in range(14) for following in nexts]
    assert asked == [f"/{place % 7}" for place in range(42)]


@pytest.mark.parametrize("rate", [None, 5000.0])
def test_threads_together_replay_each_trace_request_exactly_once(rate: float | None) -> None:
    rounds = [[f"/{number}"] for number in range(60)]
    plan = Plan(count=60, clients=1, threads=3, rate=rate, choice="trace:x", warmup_s=0.02)
    made = ran(Work(plan, 0, "", 30.0, NAMES, [], "", rounds=rounds))
    assert sorted(str(request) for one in made for request in one.asked) == sorted(map(str, rounds))


def test_name_list_is_used_in_order_and_wraps_around(tmp_path: Path) -> None:
    path = tmp_path / "list"
    path.write_text("# in this order\n/c\n/a\n\n/b\n/a\n/d\n", encoding="utf-8")
    assert read_names(path) == ["/c", "/a", "/b", "/a", "/d"]
    assert downloads_of(("list", str(path)), 2) == [["/c", "/a"], ["/b", "/a"], ["/d", "/c"]]
    assert downloads_of(("list", str(path)), 4)[0] == ["/c", "/a", "/b"]  # a request names a page once
    with pytest.raises(PlanError, match=r"needs 5 pages, but .* lists only 4"):
        downloads_of(("list", str(path)), 5)


@pytest.mark.parametrize(
    ("choice", "file"),
    [
        ("list:a b", ("list", "a b")),
        ("trace:/x:y", ("trace", "/x:y")),
        ("list:", None),
        ("uniform", None),
        ("zipf:1", None),
    ],
)
def test_file_path_is_parsed_from_list_and_trace_choices(choice: str, file: Any) -> None:
    assert file_of(choice) == file


HEADER = b'{"trace":1}\n'


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (b"", "is not a trace file"),
        (b"root:x:0:0\n", "is not a trace file"),
        (b'{"version":1}\n', "is not a trace file"),
        (b'{"trace":2}\n', "version 2; this program reads version 1"),
        (HEADER, "no downloads"),
        (HEADER + b"\n", "no downloads"),
        (HEADER + b'{"at_s":0,"kind":"download","names":["/a"]}\n{"at_s":0}\n', "line 3"),
        (HEADER + b'{"at_s":0,"kind":"delete","names":["/a"]}\n', "line 2"),
        (HEADER + b'{"at_s":0,"kind":"download","names":[]}\n', "the request has no page names"),
        (HEADER + b'{"at_s":0,"kind":"upload","names":["/a"]}\n', "no downloads"),
    ],
)
def test_invalid_trace_is_refused_with_a_one_line_error(tmp_path: Path, text: bytes, said: str) -> None:
    path = tmp_path / "trace"
    path.write_bytes(text)
    with pytest.raises(PlanError, match=said) as refused:
        downloads_of(("trace", str(path)), 1)
    assert "\n" not in str(refused.value)


def test_unknown_trace_fields_are_ignored(tmp_path: Path) -> None:
    path = tmp_path / "trace"
    path.write_bytes(b'{"trace":1,"x":2}\n{"at_s":0.5,"kind":"download","names":["/a"],"y":[]}\n')
    assert downloads_of(("trace", str(path)), 1) == [["/a"]]


@pytest.mark.parametrize("source", ["list", "trace"])
def test_missing_list_or_trace_file_raises_a_plan_error(tmp_path: Path, source: str) -> None:
    with pytest.raises(PlanError, match="cannot be read: No such file"):
        downloads_of((source, str(tmp_path / "nowhere")), 1)


def test_recording_is_refused_with_too_many_threads() -> None:
    check_recordable(Plan(clients=2, threads=256))
    with pytest.raises(PlanError, match="768 threads"):
        check_recordable(Plan(clients=3, threads=256))
