"""What each caller learns from the URL for uptime checkers. The answers are in uptime_requests.txt."""

from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest

from dws.bulk.record import BulkChange
from dws.protocol.urls import DOCTOR, HEALTH, READY
from tests.access.tables import assert_table
from tests.doctor.bulk_records import leave_record
from tests.support.launcher.launch import launch
from tests.support.waiting import until
from tests.web.console.api_client import fetch

pytestmark = pytest.mark.slow

FRONT_ENDS = ("gateway", "s3", "console")


def rows(cluster, state, token):
    callers = ({}, {"Authorization": "Bearer wrong"}, {"Authorization": f"Bearer {token}"})
    for node in FRONT_ENDS:
        for method in ("GET", "HEAD"):
            replies = [fetch(getattr(cluster, node) + DOCTOR, method, None, it) for it in callers]
            assert all(it.headers["cache-control"] == "no-store" for it in replies)
            cells = (f"{it.status} {it.body.decode()}".strip() for it in replies)
            yield [state, f"{node} {method} {DOCTOR}", *cells]


def checkers():
    children = (it.as_dict(["cmdline", "pid"]) for it in psutil.Process().children(recursive=True))
    return [psutil.Process(it["pid"]) for it in children if "uptime-worker" in (it["cmdline"] or ())]


def test_anyone_learns_only_whether_doctor_finds_problems(tmp_path):
    with launch(tmp_path) as cluster, ThreadPoolExecutor(20) as pool:
        token = cluster.admin.create_access_key("admin", admin=True).token
        second = cluster.serve("gateway", "second")
        until(lambda: not cluster.command("doctor", check=False).exit_code, "the cluster is healthy")
        assert not checkers()
        until(lambda: fetch(cluster.gateway + DOCTOR).status == 200, "the URL reports no problem")
        assert {it.status for it in pool.map(fetch, [second + DOCTOR] * 100)} == {200}
        table = [["cluster", "request", "none", "wrong key", "admin"], *rows(cluster, "healthy", token)]

        leave_record(cluster.admin, BulkChange("rm", ("/secret/",)))
        [shared] = checkers()
        shared.kill()  # Its successor has no cached result.
        for url in (second, cluster.gateway, cluster.s3, cluster.console):
            until(lambda url=url: fetch(url + DOCTOR).status == 503, "the URL reports the problem")
        assert len(checkers()) == 1
        assert_table("uptime_requests.txt", [*table, *rows(cluster, "problem", token)])
        assert {fetch(cluster.gateway + path).status for path in (HEALTH, READY)} == {200}

        [successor] = checkers()
        cluster.kill("second")
        until(lambda: not successor.is_running() or successor.status() == "zombie", "the checker has exited")
