"""What a repeated check reports when it is slow, fails or is not due."""

import threading
from math import inf
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest

from dws.doctor import diagnosis, tenancy_survey
from dws.doctor.diagnosis import CpuBudget, Scan, Survey, carried_over
from dws.doctor.rules.findings import notice, problem
from dws.errors import TimedOut

A, B = (problem("broken", where, "", "") for where in ("/a/", "/b/"))
NO_A, NOTHING = (notice("it-unchecked", where, "", "") for where in ("/a/", "cluster"))
UNREAD = notice("rules-unread", "/c/_headers", "", "")


def run(survey, check, deadline=inf):
    survey.start(check)
    return [it.where for it in survey.wait(deadline)]


@pytest.mark.parametrize(
    ("found", "kept"),
    [([], []), ([B], []), ([NOTHING], [A, B]), ([A, NOTHING], [B]), ([NO_A], [A]), ([UNREAD], [A, B])],
)
def test_earlier_finding_is_kept_only_if_it_could_not_be_checked(found, kept):
    assert carried_over([A, B, NOTHING], found) == found + kept


@pytest.mark.parametrize(("error", "logged"), [(TimedOut("late"), 0), (KeyError("a bug"), 1)])
def test_failed_check_keeps_its_partial_and_earlier_findings(error, logged, caplog):
    def fail():
        yield B
        raise error

    survey = Survey("it-unchecked", "it")
    run(survey, lambda: [A])
    assert run(survey, fail) == run(survey, fail) == ["/b/", "cluster", "/a/"]
    assert len(caplog.records) == logged
    assert run(survey, list) == []


@pytest.mark.parametrize(
    ("kind", "has_run", "meanwhile"),
    [(Survey, True, ["cluster", "/a/"]), (Scan, True, ["/a/"]), (Scan, False, ["cluster"])],
)
def test_slow_check_is_neither_awaited_nor_started_twice(kind, has_run, meanwhile):
    survey, may_end = kind("it-unchecked", "it"), threading.Event()
    if has_run:
        run(survey, lambda: [A])
    assert run(survey, lambda: [B] * may_end.wait(60), 0) == run(survey, list, 0) == meanwhile
    may_end.set()
    assert survey.wait(inf) == [B]


@pytest.mark.parametrize(("own_s", "remote_s", "runs"), [(0.01, 0, 180), (1, 0, 18), (1, 2, 9)])
def test_costly_check_runs_less_often(monkeypatch, own_s, remote_s, runs):
    budget = CpuBudget(0.01)
    for now in range(0, 3600, 20):
        monkeypatch.setattr(diagnosis, "time", SimpleNamespace(monotonic=lambda now=now: now))
        if budget.is_due:
            budget.charge(own_s, remote_s)
            runs -= 1
    assert runs == 0


def test_slow_search_for_sites_counts_against_the_budget(monkeypatch):
    clock, charge = Mock(**{"monotonic.return_value": 0.0}), Mock()

    def search(client):
        for position in ("/a", "/b", ""):
            clock.monotonic.return_value += 3.0
            yield [], position

    monkeypatch.setattr(tenancy_survey, "time", clock)
    monkeypatch.setattr(tenancy_survey, "search_sites", search)
    monkeypatch.setattr(CpuBudget, "charge", charge)
    for other in ("check_tenancy", "check_cluster"):
        monkeypatch.setattr(diagnosis, other, Mock(return_value=[]))
    running = diagnosis.Scans(MagicMock(), {}, 30.0)
    running.start_due(Mock(pages=1))
    assert running.wait(inf) == []
    assert sum(it.args[1] for it in charge.call_args_list) == 6.0
