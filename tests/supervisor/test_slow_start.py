"""The supervisor waits for a balancer for as long as that balancer makes progress."""

from types import SimpleNamespace

import pytest

from dws.errors import TimedOut
from dws.supervisor import supervisor
from dws.supervisor.options import ClusterOptions


def test_starting_balancer_times_out_only_after_its_log_has_stopped(tmp_path, monkeypatch):
    seconds, said = [], []
    clock = SimpleNamespace(monotonic=lambda: len(seconds), sleep=seconds.append)
    monkeypatch.setattr(supervisor, "time", clock)
    node = SimpleNamespace(name="balancer", role="balancer", pid=1, log="", announced=lambda: False)
    node.tail = lambda: [f"migrated {min(len(seconds) // 30, 99)}%"]
    with pytest.raises(TimedOut, match="migrated 99%"):
        supervisor.Supervisor(ClusterOptions(data=tmp_path), said.append)._await_announced(node)
    assert said == [f"waiting for balancer: migrated {percent}%" for percent in range(100)]
