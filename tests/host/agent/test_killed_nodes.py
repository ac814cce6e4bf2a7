"""A node that keeps being killed is reported, even if it is the only balancer."""

import time
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dws.cli import exits
from dws.doctor.alerts.messages import Alert, AlertState
from dws.doctor.alerts.watching import host_watcher
from dws.errors import Unreachable
from dws.host.agent.agent import MemoryMonitor
from dws.host.agent.founding import found
from dws.host.agent.nodes import QUIET_S, RecentKills
from dws.host.directory import HostDirectory
from dws.host.overview.snapshot import Snapshot
from dws.host.report import HostReport, NodeReport
from dws.runtime import cgroups
from tests.support.waiting import until


def test_kills_count_for_an_hour_unless_they_stop():
    kills = RecentKills()
    for now in (0, 1500, 3000):
        kills.add(now)
    assert [kills.count(now) for now in (3000, 3600, 3000 + QUIET_S)] == [3, 2, 0]


def test_memory_report_leaves_out_the_kills_before_the_start(monkeypatch):
    monkeypatch.setattr(cgroups, "out_of_memory_kills", Mock(side_effect=[5, 5, 7, 7]))
    monitor = MemoryMonitor()
    assert [monitor.report(now).kills for now in range(3)] == [0, 2, 2]


@pytest.mark.parametrize(("leader_reports_at", "codes"), [(80, []), (200, ["node-killed"])])
def test_host_reports_its_killed_balancer_unless_the_leader_did_so_first(
    tmp_path, monkeypatch, leader_reports_at, codes
):
    directory, store = HostDirectory(tmp_path), Mock()
    roster = found(directory, "h")
    report = HostReport(host_id="", version="", generation=1, nodes=(NodeReport("balancer", "h", kills=3),))
    watcher = host_watcher.HostWatcher(directory, lambda: report)
    # The balancer answers only every second time, and nothing is delivered.
    watcher._read_receivers = Mock(side_effect=[None, Unreachable("no answer")] * 20)
    watcher._receivers, watcher._save, watcher._own.deliver = [Mock()], Mock(), Mock()
    monkeypatch.setattr(host_watcher, "observe_agents", lambda *_: Snapshot(roster, {}, None))
    monkeypatch.setattr(host_watcher, "time", SimpleNamespace(monotonic=lambda: now, time=time.time))
    for now in range(0, 400, 10):
        sent = (Alert("node-killed", "h", "", "", 0.0),) if now >= leader_reports_at else ()
        store.client.internal.run.return_value = AlertState(sent)
        watcher.step(store, roster, roster.hosts[0])
    assert [alert.code for alert in watcher._own.tracker.situation.alerts] == codes


@pytest.mark.slow
def test_doctor_reports_the_killed_balancer_whether_or_not_it_answers(hosts):
    host, text = hosts.new().start(), "was killed 3 times within an hour, most recently by SIGKILL"
    for count in (1, 2, 3):
        host.nodes()["balancer"].kill()
        until(lambda count=count: host.log.count("balancer is back") == count, "the restart")
    until(lambda: text in host.command("doctor", check=False).stdout, "the finding")
    host.nodes()["balancer"].suspend()
    result = host.command("doctor", "--timeout", "1", check=False)
    assert result.exit_code == exits.UNREACHABLE and text in result.stderr
