"""A process adapts its heap and its scheduling policy to its load."""

import os
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dws.runtime import heap, scheduling


def test_heap_is_trimmed_once_after_a_burst(monkeypatch):
    usage, trimmer, trims = SimpleNamespace(ru_stime=0), heap.HeapTrimmer(), []
    monkeypatch.setattr(heap, "resource", Mock(getrusage=lambda _: usage))
    monkeypatch.setattr(heap, "release_freed_memory", release := Mock())
    for now, cpu_s, faults in [(2, 1.0, 5000), (4, 2.0, 9000), (6, 2.01, 9000), (8, 2.02, 9010)]:
        usage.ru_utime, usage.ru_minflt = cpu_s, faults
        trimmer.tick(now)
        trims.append(release.call_count)
    assert trims == [0, 0, 1, 1]


@pytest.mark.parametrize(
    ("initial", "changes"),
    [(os.SCHED_BATCH, [os.SCHED_OTHER, os.SCHED_BATCH, os.SCHED_OTHER]), (os.SCHED_IDLE, [])],
)
def test_process_preempts_others_only_while_it_is_lightly_loaded(monkeypatch, initial, changes):
    system = Mock(SCHED_BATCH=os.SCHED_BATCH, SCHED_OTHER=os.SCHED_OTHER)
    system.sched_getscheduler.return_value, system.listdir.return_value = initial, ["7"]
    monkeypatch.setattr(scheduling, "os", system)
    monkeypatch.setattr(scheduling, "time", Mock(process_time=iter([0, 0.1, 0.2, 1.0, 1.9, 2.0]).__next__))
    policy = scheduling.Preemption(0)
    for now in range(1, 6):
        policy.tick(now)
    assert [call.args[1] for call in system.sched_setscheduler.call_args_list] == changes
