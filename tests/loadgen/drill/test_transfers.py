"""What is judged of pages over slow lines, and of puts while two hosts cannot talk."""

import json
from math import inf
from typing import Any

import pytest

from dws.sim.consistency.operations import OK, UNKNOWN, HistoryOp
from loadgen.drill.pair_faults import Put, is_named, judge_puts, puts_of
from loadgen.drill.report import DrillReport, Round, round_text, to_json, to_text
from loadgen.drill.transfers import Transfer, uneven


def transfer(**fields: Any) -> Transfer:
    good = {"what": "dws get", "size_bytes": 1000, "needed_s": 10.0, "took_s": 14.0, "line_bytes": 1040}
    return Transfer(**(good | fields))


@pytest.mark.parametrize(
    ("fields", "told"),
    [
        ({}, ""),
        ({"took_s": 14.6}, "took 14.6 s (limit: 14.5 s)"),
        ({"line_bytes": 1051}, "1,051 bytes over the link for a payload of 1,000"),
        ({"error": "no answer"}, "dws get: no answer"),
        # A holder that hangs may cost some seconds, and what it had sent.
        ({"hung": True, "silent_s": 4.9, "took_s": 19.4, "line_bytes": 1500}, ""),
        ({"hung": True, "silent_s": 5.2}, "took 5.2 s to abandon a hung server"),
        ({"hung": True, "took_s": 19.6}, "took 19.6 s (limit: 19.5 s)"),
    ],
)
def test_transfer_reports_errors_and_exceeded_limits(fields: dict[str, Any], told: str) -> None:
    problems = transfer(**fields).problems()
    assert len(problems) == bool(told)
    assert told in "".join(problems)


def test_uneven_times_of_concurrent_downloads_are_reported() -> None:
    assert not uneven([10.0, 11.0, 12.5])
    assert "the slowest of 3 concurrent downloads took 1.50 times the mean" in uneven([5.0, 10.0, 15.0])


def test_line_drill_report_shows_transfers_and_omits_request_counts() -> None:
    found = Round(1, "a line", transfers=[transfer(), transfer(what="repair", hung=True, silent_s=2.5)])
    text = round_text(found)
    assert "dws get 1,000 10.00 s 14.00 s 1.040" in " ".join(text.split())
    assert "14.00 s, stalled 2.50 s" in text and "requests" not in text
    made = DrillReport("line", 1, [], 3, 0, 0, 0, [], 2, rounds=[found, found])
    assert to_text(made) == "PASSED: line, 2 rounds, seed 1"
    assert json.loads(to_json(made))["rounds"][0]["transfers"][0]["took_s"] == 14.0


@pytest.mark.parametrize(
    ("puts", "first_s", "later_s", "told"),
    [
        ([(0, 0.1), (1, 1.2)], 0, 0.2, ""),
        ([(0, 0.1), (1, 9.0), (9, 9.2), (10, 12.5)], 8, 2.5, ""),
        (
            [(0, 0.1), (1, 9.0), (10, 14.0)],
            8,
            4,
            "1 of 1 puts took more than 3 s after the partition was detected",
        ),
        # What was under way when the first one had found it has as long from then on.
        ([(1, 9.0), (2, 11.9)], 8, 2.9, ""),
        ([(1, 9.0), (2, inf)], 8, inf, "1 of 1 puts"),
    ],
)
def test_slow_puts_after_partition_detection_are_reported(
    puts: list[Put], first_s: float, later_s: float, told: str
) -> None:
    found = judge_puts(puts)
    assert found[:2] == pytest.approx((first_s, later_s))
    assert told in found[2] and bool(told) == bool(found[2])


def test_puts_of_returns_only_puts_within_the_time_range() -> None:
    history = [
        HistoryOp("put", "a", 1.0, 2.0, OK),
        HistoryOp("put", "a", 5.0, 6.0, OK),
        HistoryOp("get", "a", 6.0, 7.0, OK),
        HistoryOp("put", "a", 7.0, None, UNKNOWN),
        HistoryOp("put", "a", 9.0, 9.5, OK),
    ]
    assert puts_of(history, 4.0, 9.0) == [(5.0, 6.0), (7.0, inf)]


@pytest.mark.parametrize(
    ("told", "named"),
    [
        ({"problems": [{"where": "web-1", "text": "cannot reach web-2"}], "notices": []}, True),
        ({"problems": [], "notices": [{"where": "", "text": "web-2 and web-1 cannot talk"}]}, True),
        ({"problems": [{"where": "web-1", "text": "is full"}, {"where": "web-2", "text": "is full"}]}, False),
        ({}, False),
    ],
)
def test_partition_counts_as_reported_only_if_one_finding_names_both_servers(
    told: dict[str, Any], named: bool
) -> None:
    assert is_named(json.dumps(told).encode(), ("web-1", "web-2")) is named
    assert not is_named(b"", ("web-1", "web-2"))
