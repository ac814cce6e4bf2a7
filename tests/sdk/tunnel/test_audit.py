"""The authors and the secrets of the changes that an admin access key makes through the tunnel."""

import json
import time

import pytest

from dws.auth.keys import ClusterKeys
from dws.deploy.site import Site
from dws.doctor.alerts.control import add_receiver, url_of
from dws.doctor.alerts.receivers import receivers_of
from dws.errors import NotAllowed
from dws.protocol.messages import ABSENT
from dws.protocol.names import ALERTS_PREFIX, ROSTER_PAGE
from dws.sdk.audited import local_user
from dws.tenancy.audit import AuditEntry
from tests.doctor.alerts.receivers import Webhook
from tests.support.launcher.launch import launch
from tests.support.waiting import until

pytestmark = pytest.mark.slow

AUTHOR = "access key laptop"


def test_audit_log_and_releases_name_the_access_key(shared_cluster, tmp_path):
    (tmp_path / "index.html").write_text("hello")
    with shared_cluster.tunnel_client() as client:
        entry = AuditEntry(time.time(), "eve", "note", "")
        name = entry.page("a")
        client.put({name: b""}, conditions={name: ABSENT}, extras={name: entry.extra})
        client.create_bucket("audited", by="eve")
        site = Site(client, "/audited")
        site.deploy(tmp_path)
        with pytest.raises(NotAllowed, match="cannot be removed"):
            client.remove([name], with_config=True)
        authors = [it.by for it in client.audit_log(since=entry.at)]
        assert authors == [f"{AUTHOR} (unverified: eve)", AUTHOR, AUTHOR]
        assert [(it.by, it.key_name) for it in site.releases()] == [(local_user(), "laptop")]


def test_roster_cannot_be_read(shared_cluster):
    with shared_cluster.tunnel_client() as client, pytest.raises(NotAllowed, match="cannot be read"):
        client.get(ROSTER_PAGE)


def test_alert_url_is_sealed_and_kept_once(shared_cluster):
    cluster, laptop = shared_cluster, shared_cluster.laptop_environment

    def receivers():
        return receivers_of(cluster.admin.list(ALERTS_PREFIX), cluster.admin.status().cluster)

    with Webhook() as webhook:
        cluster.admin.internal.run(add_receiver, webhook.url, is_heartbeat=False, digest="of a replaced key")
        runs = [cluster.command("alert", "add", webhook.url, "--json", env=it) for it in (laptop, {})]
        until(lambda: len(receivers()) == 1, "the replaced key's duplicate is gone")
        [stored] = receivers()
        cluster.command("alert", "rm", stored.id, env=laptop)
    assert [json.loads(it.stdout)["is_new"] for it in runs] == [True, False]
    assert url_of(stored, ClusterKeys.load(cluster.keys)) == webhook.url


@pytest.mark.release
def test_backup_restores_files_configuration_and_audit_log(tmp_path):
    backup = tmp_path / "backup"
    with launch(tmp_path / "old") as old:
        old.admin.create_bucket("shop", by="alice")
        old.admin.create_access_key("ci", read=["/shop/"])
        old.admin.put({"/shop/a": b"a"})
        assert "warning" not in old.command("backup", backup, env=old.laptop_environment).output
        restored = old.command("restore", backup, "--json", env=old.laptop_environment)
        assert json.loads(restored.stdout)["unusable_keys"] == []
    with launch(tmp_path / "new") as new:
        new.command("restore", backup, env=new.laptop_environment)
        assert [it.key.made_by for it in new.admin.access_keys() if it.key.name == "ci"] == ["laptop"]
        again = new.command("restore", backup, env=new.laptop_environment)
        assert "keeping the cluster's record of the access key 'ci'" not in again.output
        assert new.admin.get("/shop/a") == b"a"
        assert not new.admin.bucket("shop").public
        assert f"{AUTHOR} (unverified: alice)" in {it.by for it in new.admin.audit_log()}
