"""`dws alert` on real clusters, also across changes of the keys and recoveries."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from dws.backup.encrypted.keys import RecoveryKey
from dws.cli import exits
from dws.doctor.alerts.control import add_receiver
from dws.doctor.alerts.receivers import RECEIVERS_MAX
from dws.protocol.names import ALERTS_PREFIX
from dws.sdk.client import calls_of
from dws.sdk.transport.thread_runner import complete
from tests.doctor.alerts.receivers import Webhook
from tests.support.launcher.cluster import new_keys
from tests.support.launcher.launch import NodeCluster, launch
from tests.support.launcher.transports import both_transports
from tests.support.waiting import until
from tests.web.console.api_client import Api

pytestmark = pytest.mark.slow

SECRET = "hunter2-secret"


@pytest.fixture
def webhook():
    with Webhook() as server:
        server.url += f"/{SECRET}"
        yield server


def alert(cluster, *words, code=exits.OK, **options):
    """Run `dws alert`, and return its JSON, or else its error message."""
    result = cluster.command("alert", *words, "--json", check=False, **options)
    assert result.exit_code == code and SECRET not in result.output, result.output
    return json.loads(result.stdout) if result.stdout else result.stderr


def admin_key_only(cluster):
    return {"DWS_KEY": cluster.key().line(), "DWS_KEYS": None}


def alert_findings(cluster):
    report = json.loads(cluster.command("doctor", "--json", check=False).stdout)
    return [it["code"] for it in report["problems"] + report["notices"] if "alert" in it["code"]]


@both_transports
def test_admin_key_manages_receivers_and_reveals_no_url(tmp_path, webhook, uses_tunnel):
    with launch(tmp_path, uses_tunnel=uses_tunnel) as cluster, Webhook(status=500) as broken:
        env = admin_key_only(cluster)
        assert "no alert is set up" in alert(cluster, "test", code=exits.NOT_FOUND)
        good = alert(cluster, "add", "-", input=f"{webhook.url}\r\n", env=env)["receiver"]["id"]
        api = Api(cluster.console, cluster.admin.create_access_key("boss", admin=True).token)
        bad = api.ok("POST", "alerts", url=broken.url, heartbeat=True)["receiver"]["id"]
        assert not alert(cluster, "add", webhook.url, env=env)["is_new"]
        assert not alert(cluster, "add", "--heartbeat", broken.url, env=env)["is_new"]
        for mistake in (["--heartbeat", webhook.url], [webhook.url, webhook.url], [SECRET]):
            alert(cluster, "add", *mistake, code=exits.USAGE)
        alert(cluster, "rm", webhook.url, code=exits.NOT_FOUND)

        errors = {it["id"]: it["error"] for it in alert(cluster, "test", env=env, code=exits.FAILED)}
        assert errors[good] == "" and "500" in errors[bad]
        assert [it["event"] for it in webhook.messages] == ["test"]
        alert(cluster, "rm", bad, env=env)
        assert [(it["id"], it["state"]) for it in alert(cluster, "ls", env=env)] == [(good, "ok")]
        audit = cluster.command("audit").stdout
        assert [audit.count(f"alert {it}") for it in ("add", "test", "rm")] == [2, 1, 1]
        stored = [(it.extra, cluster.admin.get(it.name)) for it in cluster.admin.list(ALERTS_PREFIX)]
        assert SECRET not in f"{stored} {audit} {cluster.hosts[0].log}"


def test_concurrent_additions_without_keys_keep_one_receiver_per_url_and_the_limit(tmp_path, webhook):
    with launch(tmp_path, layout=NodeCluster) as cluster, ThreadPoolExecutor(6) as pool:

        def add(number):
            with cluster.client() as client:
                url = f"{webhook.url}/{number // 2}"
                return complete(add_receiver(calls_of(client), url, is_heartbeat=False, digest=url))

        assert sum(it.is_new for it in pool.map(add, range(2 * RECEIVERS_MAX))) == RECEIVERS_MAX
        assert "limit: 10" in alert(cluster, "add", webhook.url, code=exits.FAILED)
        alert(cluster, "rm", alert(cluster, "ls")[3]["id"])
        assert "has no keys" in alert(cluster, "add", webhook.url.ljust(1000, "x"))["warnings"][0]


@pytest.mark.release
def test_receiver_survives_a_rotation_and_is_reported_after_a_new_key_file(tmp_path, webhook):
    with launch(tmp_path) as cluster:
        host = cluster.hosts[0]
        alert(cluster, "add", webhook.url)
        host.command("keys", "rotate", "--for", "1d")
        alert(cluster, "test")
        again = alert(cluster, "add", webhook.url)["receiver"]["id"]
        until(lambda: [it["id"] for it in alert(cluster, "ls")] == [again], "the duplicate is gone")

        host.stop()
        new_keys(cluster.keys)
        host.start()
        assert alert_findings(cluster) == ["alert-failing"]
        assert "key file" in alert(cluster, "test", code=exits.FAILED)[0]["error"]
        alert(cluster, "add", webhook.url)
        assert len(alert(cluster, "test")) == 1 and alert_findings(cluster) == []


@pytest.mark.release
def test_backup_brings_back_no_receiver_and_the_recovery_says_so(tmp_path, webhook):
    target, env = tmp_path / "backups", {"DWS_BACKUP_KEY": RecoveryKey.generate().text}
    with launch(tmp_path, variables=env) as cluster:
        old = alert(cluster, "add", "--heartbeat", webhook.url)["receiver"]["id"]
        alert(cluster, "test")
        cluster.admin.put({"/a.txt": b"a"})
        cluster.command("backup-key", "--existing", env=env)
        cluster.command("backup", target, "--encrypt", env=env)
        alert(cluster, "rm", old)
        new = alert(cluster, "add", webhook.url)["receiver"]["id"]
        cluster.command("restore", target, "--overwrite", env=env)
        assert [it["id"] for it in alert(cluster, "ls")] == [new]

        rehearsal = cluster.new().start("--from-backup", target)
        rehearsal.wait_for_log("dws alert add URL")
        assert alert_findings(rehearsal) == ["no-alerts"]
        with rehearsal.client() as client:
            assert client.get("/a.txt") == b"a" and not list(client.list(ALERTS_PREFIX))


@pytest.mark.release
def test_receivers_work_after_host_recover_and_on_full_disks(tmp_path, webhook):
    with launch(tmp_path, hosts=2) as cluster:
        first, second = cluster.hosts
        old = alert(cluster, "add", webhook.url)["receiver"]["id"]
        alert(cluster, "test")
        first.kill()
        second.stop()
        second.command("host", "recover", "--yes", "--data", second.directory.path)
        second.start("--quota", "1")
        assert second.command("put", __file__, check=False).exit_code == exits.FAILED
        alert(second, "test", old)
        alert(second, "rm", old)
        alert(second, "add", webhook.url)
        alert(second, "test")
