"""One declaration is enough for a new kind of record."""

import json
import time
from types import SimpleNamespace

import pytest
import requests
from msgspec import Struct
from msgspec.structs import replace

from dws.access.policy import Action, FrontEnd, Principal, Reason, decide, decide_release
from dws.bulk.removal.plan import Contents, Obstacles, Target, plan_removal
from dws.errors import BadRequest, Refused
from dws.protocol.extras import pack_extra
from dws.protocol.messages import ANY
from dws.protocol.names import CONFIG_PREFIX
from dws.sdk.audited import RecordWrite, write_records
from dws.tenancy.audit import AuditEntry
from dws.tenancy.config import ClusterConfig
from dws.tenancy.records import (
    AccessKey,
    Bucket,
    SitePassword,
    extra_of,
    page_of,
)
from dws.tenancy.records.kind import KINDS, KINDS_BY_TYPE, REQUIRED, Effect, RecordKind, declare
from dws.web.sites.last_known.rules import why_unusable
from tests.balancer.desk import record as plain_page
from tests.balancer.requests.test_control_records import Cluster
from tests.support.launcher.launch import launch
from tests.support.waiting import until
from tests.tenancy.test_config import stored

EMBARGOES = f"{CONFIG_PREFIX}embargoes/"


class Embargo(Struct, frozen=True):
    prefix: str
    removed_at: float = 0.0


EMBARGO_KIND = RecordKind(
    prefix=EMBARGOES,
    record_type=Embargo,
    page=lambda it: f"{EMBARGOES}{it.prefix[1:]}embargo",
    effect=Effect.PROTECTS,
    covers=lambda it: [it.prefix],
)
EMBARGO = Embargo("/shop/news/")
LIFTED = replace(EMBARGO, removed_at=1.0)


def forget_kind():
    KINDS.pop(EMBARGOES, None)
    KINDS_BY_TYPE.pop(Embargo, None)


@pytest.fixture(autouse=True)
def declared():
    declare(EMBARGO_KIND)
    yield
    forget_kind()


def test_record_reaches_every_web_server_and_is_awaited_by_a_rebuild():
    cluster = Cluster(servers=3)
    assert not cluster.balancer.closure.stamp() and not cluster.change(EMBARGO)
    cluster.run(4.0)
    assert len(cluster.holders(page_of(EMBARGO))) == 3 and cluster.balancer.closure.stamp()


def test_record_prevents_the_removal_of_its_bucket():
    with pytest.raises(Refused, match=r"still has the record .*embargo"):
        plan_removal(Target.of_bucket("shop"), ClusterConfig([stored(EMBARGO)]), Contents(), Obstacles())
    cluster, removed = Cluster(), Bucket("shop", removed_at=1.0)
    outcomes = [cluster.change(it) for it in (Bucket("shop"), EMBARGO, removed, LIFTED, removed)]
    assert outcomes == ["", "", "refused", "", ""]


@pytest.mark.parametrize("front_end", [FrontEnd.HTTP, FrontEnd.S3, FrontEnd.CONSOLE])
def test_node_that_does_not_know_a_required_record_serves_nothing_below_it(front_end):
    admin = Principal.of_key(front_end, AccessKey("key", "id", admin=True))

    def reason(page, name):
        denial = decide(admin, Action.READ, name, ClusterConfig([page]))
        return denial and denial.reason

    page, lifted = stored(EMBARGO), stored(LIFTED)
    assert reason(page, "/shop/news/a") is None
    forget_kind()
    assert reason(page, "/shop/news/a") is Reason.UNKNOWN_RECORD
    assert reason(page, "/shop/a") is None and reason(lifted, "/shop/news/a") is None
    assert reason(replace(page, packed_extra=pack_extra({REQUIRED: "{}"})), "/a") is Reason.UNKNOWN_RECORD


def test_unknown_record_closes_the_listings_and_releases_that_contain_its_prefix():
    page, admin = stored(EMBARGO), Principal.of_key(FrontEnd.S3, AccessKey("key", "id", admin=True))
    forget_kind()
    config, release = ClusterConfig([page]), SimpleNamespace(manifest=b"digest", shown_at=1.0)
    denied = [
        it for it in ("/", "/shop/", "/shop/ne", "/shop/old/") if decide(admin, Action.LIST, it, config)
    ]
    assert denied == ["/shop/", "/shop/ne"]
    assert decide_release(admin, "/shop/", release, "/news/a", config).reason is Reason.UNKNOWN_RECORD
    assert decide_release(admin, "/blog/", release, "/news/a", config) is None


def test_unknown_record_prevents_the_removal_of_its_bucket():
    page, lifted = stored(EMBARGO), stored(LIFTED)
    forget_kind()
    with pytest.raises(Refused, match="cannot read"):
        plan_removal(Target.of_bucket("shop"), ClusterConfig([page]), Contents(), Obstacles())
    cluster, removed = Cluster(), Bucket("shop", removed_at=1.0)
    assert (cluster.change(Bucket("shop")), cluster.write(page), cluster.change(removed)) == (
        "",
        "",
        "refused",
    )
    assert not cluster.write(lifted, plain_page("/_dws/audit/lifted", 0, b"")) and not cluster.change(removed)


def test_last_known_state_is_not_served_after_a_missed_record_of_an_unknown_kind():
    assert why_unusable(0.0, 60.0, 0.0, [f"{CONFIG_PREFIX}future/a"])
    assert not why_unusable(0.0, 60.0, 0.0, ["/shop/a", f"{CONFIG_PREFIX}keys/a"])


def test_only_new_kinds_that_affect_visitors_are_marked_as_required():
    assert REQUIRED in extra_of(EMBARGO)
    assert REQUIRED not in extra_of(SitePassword("/shop/", "ann"))
    assert REQUIRED not in replace(EMBARGO_KIND, effect=Effect.NONE).extra_of(EMBARGO)


@pytest.mark.parametrize("prefix", [EMBARGOES, f"{EMBARGOES}nested/", "/elsewhere/"])
def test_taken_or_unreachable_prefix_cannot_be_declared(prefix):
    with pytest.raises(ValueError, match=prefix):
        declare(replace(EMBARGO_KIND, prefix=prefix))


def store(cluster, record):
    entry = AuditEntry(time.time(), "", "embargo set", record.prefix)
    cluster.admin.internal.run(write_records, [RecordWrite.of(record, ANY)], entry)


def visit(cluster):
    return requests.get(f"{cluster.gateway}/shop/news/a.txt", timeout=60).status_code


@pytest.mark.slow
def test_record_is_validated_audited_replicated_backed_up_and_restored(tmp_path):
    """Only this process has the declaration, so the hosts also show what an older node does."""
    backup, page = tmp_path / "backup", page_of(EMBARGO)
    with launch(tmp_path / "first", disks=2, copies=2) as cluster:
        cluster.admin.create_bucket("shop", public=True)
        cluster.admin.put({"/shop/news/a.txt": b"news"})
        with pytest.raises(BadRequest, match=r"\$\.removed_at"):
            store(cluster, replace(EMBARGO, removed_at=False))
        cluster.admin.create_access_key("ops", admin=1)
        assert [it.key.admin for it in cluster.admin.access_keys()] == [True]
        assert visit(cluster) == 200
        store(cluster, EMBARGO)
        assert visit(cluster) == 503
        until(lambda: f"cannot read '{page}'" in cluster.output, "the host to log the unknown record")
        assert [it.target for it in cluster.admin.audit_log() if it.action == "embargo set"] == [
            EMBARGO.prefix
        ]
        cluster.check_stored(page, b"")
        cluster.command("backup", backup)

    with launch(tmp_path / "second") as cluster:
        forget_kind()
        cluster.command("restore", backup, "/shop")
        record, file = (it.record for it in cluster.admin.stat([page, "/shop/news/a.txt"]))
        assert record.version < file.version and visit(cluster) == 503
        problems = json.loads(cluster.command("doctor", "--json", check=False).stdout)["problems"]
        assert "setting-unreadable" in [it["code"] for it in problems]

        declare(EMBARGO_KIND)
        assert cluster.admin.internal.config().in_use(Embargo) == [EMBARGO]
        store(cluster, LIFTED)
        assert visit(cluster) == 200
        assert "without the setting" in cluster.command("restore", backup, "/shop", check=False).stderr
