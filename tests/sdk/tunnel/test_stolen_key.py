"""`dws access-key revoke` and `dws undo` after an admin key was used through the tunnel."""

import json
import re
import secrets
import shlex
import time

import pytest

import dws
from dws.doctor.alerts.control import add_receiver
from dws.protocol.messages import ABSENT
from dws.sdk.audited import RecordWrite, write_records
from dws.tenancy.audit import AuditEntry
from dws.tenancy.records import AccessKey
from tests.doctor.alerts.receivers import Webhook
from tests.support.launcher.commands import run_dws

pytestmark = pytest.mark.slow


def new_name():
    return f"key-{secrets.token_hex(4)}"


def connect(cluster, credentials):
    return dws.connect(cluster.gateway, token=credentials.token)


def valid_keys(cluster):
    return {it.key.name: it.key for it in cluster.admin.access_keys() if it.is_valid}


@pytest.fixture
def family(shared_cluster):
    """Three admin keys, of which each has made the next."""
    keys = [shared_cluster.admin.create_access_key(new_name(), admin=True)]
    for _ in range(2):
        with connect(shared_cluster, keys[-1]) as client:
            keys.append(client.create_access_key(new_name(), admin=True))
    return keys


def test_the_printed_commands_reverse_what_a_thief_did(shared_cluster, family):
    cluster, bucket = shared_cluster, shared_cluster.bucket(history_s=3600)
    stolen, *others = (it.key.name for it in family)
    host, hidden = f"{bucket}.test", new_name()
    cluster.admin.add_domain(host, to=f"/{bucket}/")
    cluster.admin.set_password(f"/{bucket}/", "bob", "secret")
    before = time.time()
    with connect(cluster, family[-1]) as thief, Webhook() as webhook:
        thief.remove_password(f"/{bucket}/", "bob", allow_public=True)
        thief.set_bucket(bucket, public=True)
        thief.add_proxy(f"{host}/api", [webhook.url.rsplit("/", 1)[0]])
        thief.internal.run(add_receiver, webhook.url, is_heartbeat=False, digest=bucket)
        forged = RecordWrite.of(AccessKey(hidden, hidden, admin=True, made_by="ann"), ABSENT)
        thief.internal.run(write_records, [forged], AuditEntry(time.time(), "", "deploy", "/blog/"))
        assert valid_keys(cluster)[hidden].made_by == others[-1]

        undone = cluster.command("undo", f"/{bucket}/", "--to", f"@{before}", "-y").output
        for text in (f"password rm /{bucket}/", f"proxy add {host}/api", "--dry-run"):
            assert text in undone
        planned = cluster.command("access-key", "revoke", stolen, "--descendants", "--dry-run", "--json")
        assert list(json.loads(planned.stdout)["changes"]["keys"]) == [*others, hidden]
        assert {stolen, *others} <= valid_keys(cluster).keys()

        printed = cluster.command("access-key", "revoke", stolen).output
        assert stolen not in valid_keys(cluster) and hidden in valid_keys(cluster)
        [everyone] = re.findall("to revoke all, run `dws (.*)`", printed)
        listed = cluster.command(*shlex.split(everyone)).stdout
    assert valid_keys(cluster).keys().isdisjoint([*others, hidden])
    for line in re.findall("^    run +dws (.*)", listed, re.MULTILINE):
        cluster.command(*shlex.split(line), input="new secret")
    assert not cluster.admin.bucket(bucket).public
    assert [it.user for it in cluster.admin.passwords() if it.prefix == f"/{bucket}/"] == ["bob"]
    left = json.loads(cluster.command("access-key", "revoke", stolen, "--json").stdout)["changes"]
    assert [it["commands"][0][0] for it in left["settings"]] == ["password", "bucket", "domain"]
    assert host in [it.host for it in cluster.admin.domains()]


@pytest.mark.parametrize("answer", ["y", "n"])
def test_a_terminal_asks_and_the_key_in_use_stays_valid(shared_cluster, family, monkeypatch, answer):
    stolen, child, own = (it.key.name for it in family)
    monkeypatch.setattr("dws.cli.prompts.has_terminal", lambda: True)
    words = ("access-key", "revoke", stolen, "--gateway", shared_cluster.gateway)
    printed = run_dws(*words, input=answer, env={"DWS_TOKEN": family[-1].token}).output
    assert f"revoke these keys too, except {own}?" in printed and f"{own} stays valid" in printed
    assert [it in valid_keys(shared_cluster) for it in (stolen, child, own)] == [False, answer == "n", True]


def test_a_key_can_revoke_itself_with_its_descendants(shared_cluster, family):
    words = ("access-key", "revoke", family[0].key.name, "--descendants", "--gateway", shared_cluster.gateway)
    run_dws(*words, env={"DWS_TOKEN": family[0].token})
    assert valid_keys(shared_cluster).keys().isdisjoint(it.key.name for it in family)
