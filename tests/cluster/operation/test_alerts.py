"""Alerts of running clusters, with the real periods. These tests spend most of their time waiting."""

import json
import os
import shutil
import time
from contextlib import contextmanager

import psutil
import pytest

from dws.doctor.alerts.control import read_state
from dws.protocol.limits import MIB
from dws.sdk.client import calls_of
from dws.sdk.transport.thread_runner import complete
from loadgen.bench.self_signed import self_signed
from tests.doctor.alerts.receivers import Mailbox, Webhook
from tests.support.launcher.launch import launch
from tests.support.launcher.nodes import NodeCluster
from tests.support.launcher.resources import small_disk
from tests.support.minio_server import minio_server
from tests.support.waiting import until

pytestmark = pytest.mark.slow

ALERT_WITHIN_S = 180


class Operator:
    """Someone with a webhook, a mailbox and a heartbeat service."""

    def __init__(self, hook, mailbox, heartbeat):
        self.hook, self.mailbox, self.heartbeat = hook, mailbox, heartbeat

    def codes(self, part="new"):
        return sorted(alert["code"] for message in self.hook.messages for alert in message[part])

    def expect(self, *codes, since, part="new"):
        def has_arrived():
            mailed = "".join(it for it in self.mailbox.texts if ("Resolved:" in it) == (part == "resolved"))
            return all(code in self.codes(part) and code in mailed for code in codes)

        until(has_arrived, f"{part}: {codes}", since + ALERT_WITHIN_S - time.monotonic())
        print(f"{part} after {time.monotonic() - since:.0f} s: {codes}\n{self.mailbox.texts[-1]}")

    def expect_heartbeats(self, count=1):
        total = len(self.heartbeat.requests) + count
        until(lambda: len(self.heartbeat.requests) >= total, "heartbeats", count * 120)


@contextmanager
def operator_of(cluster):
    with Webhook() as hook, Mailbox() as mailbox, Webhook() as heartbeat:
        cluster.command("alert", "add", hook.url)
        cluster.command("alert", "add", mailbox.url)
        cluster.command("alert", "add", "--heartbeat", heartbeat.url)
        until(lambda: heartbeat.requests, "the first heartbeat")
        yield Operator(hook, mailbox, heartbeat)


def stored_counts(cluster):
    """Return how many alerts each receiver knows, according to the stored state."""
    return sorted(len(it.told) for it in complete(read_state(calls_of(cluster.admin))).deliveries.values())


def leader_of(cluster):
    name = cluster.status().balancers[0].name
    return next(host for host in cluster.hosts if host.entry.name == name)


def test_three_hosts_report_each_problem_once_even_if_the_sender_dies(tmp_path):
    with (
        small_disk(tmp_path / "small", 768 * MIB) as disk,
        launch(tmp_path, hosts=2) as cluster,
        operator_of(cluster) as operator,
    ):
        cluster.join(cluster.hosts[0], "--disk", disk.directory / "pages").wait_until_highly_available()
        with minio_server(tmp_path / "minio") as minio:
            cluster.command("backup-key")
            cluster.command("backup-schedule", "set", f"s3://{minio.bucket()}/dws", env=minio.environment)
            cluster.command("backup-schedule", "run")

        began = time.monotonic()
        with (disk.directory / "logs").open("wb") as logs:
            os.posix_fallocate(logs.fileno(), 0, shutil.disk_usage(disk.directory).free - 75 * MIB)
        cluster.command(
            "cert", "attach", "a.test", *self_signed(tmp_path / "a", "a.test", starts_in_days=-87)
        )
        assert cluster.command("backup-schedule", "run", check=False).exit_code
        codes = ["backup-failed", "disk-low", "host-certificate-expiring"]
        operator.expect(*codes, since=began)
        until(lambda: stored_counts(cluster) == [0, 3, 3], "the sender to store its state")
        assert operator.codes() == codes

        sender, began = leader_of(cluster), time.monotonic()
        earlier, heartbeats = operator.hook.messages, len(operator.heartbeat.requests)
        sender.kill()
        operator.expect("host-down", since=began)
        [message] = operator.hook.messages[len(earlier) :]
        assert earlier[-1]["host"] == sender.entry.name != message["host"]
        assert [(it["code"], it["where"]) for it in message["new"]] == [("host-down", sender.entry.name)]
        assert sorted(it["code"] for it in message["ongoing"]) == codes
        assert len(operator.heartbeat.requests) == heartbeats


def test_balancer_without_hosts_runs_a_watcher_only_while_there_are_receivers(tmp_path):
    with launch(tmp_path, layout=NodeCluster) as cluster, Webhook() as hook:
        balancer = psutil.Process(cluster.nodes["balancer"].pid)
        assert not balancer.children()
        cluster.command("alert", "add", hook.url)
        until(balancer.children, "the watcher to start")[0].kill()
        [result] = json.loads(cluster.command("alert", "test", "--json").stdout)
        assert [it["event"] for it in hook.messages] == ["test"]
        cluster.command("alert", "rm", result["id"])
        until(lambda: not balancer.children(), "the watcher to stop")


@pytest.mark.release
def test_rolling_restart_sends_nothing_but_a_longer_absence_does(tmp_path):
    with launch(tmp_path, hosts=3) as cluster, operator_of(cluster) as operator:
        for host in cluster.hosts * 2:
            host.wait_until_highly_available()
            host.stop()
            host.start()
        operator.expect_heartbeats(3)
        assert not operator.hook.messages

        host.kill()
        operator.expect("host-down", since=time.monotonic())
        host.start()
        operator.expect("host-down", since=time.monotonic(), part="resolved")
        operator.expect_heartbeats()
        assert [it["event"] for it in operator.hook.messages] == ["problem", "resolved"]


@pytest.mark.release
def test_host_without_a_leader_says_so_even_after_its_own_restart(tmp_path):
    with launch(tmp_path, hosts=2) as cluster, operator_of(cluster) as operator:
        first, second = cluster.hosts
        saved = second.directory.alerts_file
        until(
            lambda: saved.exists() and "mailto" in saved.read_text(), "the second host to save the receivers"
        )
        first.kill()
        second.kill()
        second.start(wait=False).wait_for_log("/gateway, pid")
        operator.expect("no-leader", since=time.monotonic())
        assert f"Bring back {first.entry.name}" in operator.mailbox.texts[0]
        first.start()
        operator.expect("no-leader", since=time.monotonic(), part="resolved")
        assert [it["event"] for it in operator.hook.messages] == ["problem", "resolved"]
