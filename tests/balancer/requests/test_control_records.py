"""Control records commit in an emergency and reach every server, and old removals are forgotten."""

from itertools import count
from typing import Any

import pytest
from msgspec.structs import replace

from dws.errors import Full, OverBound, TooFewServers, TryAgain
from dws.protocol.limits import KIB, MIB
from dws.protocol.messages import Drain, Error, PutPage, Record, Status
from dws.tenancy.records import AccessKey, Bucket, Domain, HostCertificate, Setting, SitePassword, page_of
from dws.tenancy.records.registry import may_predate_forgotten
from tests.balancer.desk import HASTY, Desk, page, record
from tests.tenancy.test_config import stored

KEY = AccessKey("key", "id")
REVOKED = replace(KEY, revoked_at=1.0)
STATE = "/shop/_dws-releases/state"


class Cluster(Desk):
    def __init__(self, servers: int = 2) -> None:
        super().__init__(config=replace(HASTY, garbage_s=0.5))
        self.numbers = count(1)
        for _ in range(servers):
            self.add()

    def add(self) -> None:
        self.hello(self.join(f"web-{len(self.figures) + 1}"))
        self.wait(0.1)

    def fill(self) -> None:
        for figure in self.figures.values():
            figure.bytes_free = 0
        self.wait(0.1)

    def write(self, *records: Record, copies: int = 0) -> str:
        """Upload to the assigned servers that respond. Return the error code, or ""."""
        pages = [PutPage(it.name, it.size, b"", packed_extra=it.packed_extra) for it in records]
        reply: Any = self.reserve(next(self.numbers), *pages, copies=copies, direct=True)
        if isinstance(reply, Error):
            return reply.code
        for name in {it.name for it in (reply.primary, *reply.backups)} - self.silent:
            self.store_on(self.figures[name], *(replace(it, version=reply.version) for it in records))
        self.carry_out()
        self.fsync()
        return ""

    def change(self, setting: Setting) -> str:
        return self.write(stored(setting), record(f"/_dws/audit/{next(self.numbers)}", 0, b""))

    def run(self, seconds: float) -> None:
        self.work(seconds)
        self.fsync()


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


def test_revocation_commits_as_soon_as_a_hung_server_is_suspect_and_is_repaired_later(
    cluster: Cluster,
) -> None:
    cluster.silent.add("web-2")
    assert not cluster.change(REVOKED) and not cluster.version(page_of(KEY))
    cluster.run(1.0)
    assert cluster.holders(page_of(KEY)) == ["web-1"] and cluster.get(Status()).open_batches == 0
    cluster.silent.clear()
    cluster.run(4.0)
    assert cluster.holders(page_of(KEY)) == ["web-1", "web-2"]


def test_revocation_is_retried_until_the_only_server_has_sent_a_heartbeat() -> None:
    cluster = Cluster(servers=1)
    server = cluster.figures["web-1"]
    server.restart()
    cluster.hello(server)
    cluster.answer_asks()
    assert cluster.change(REVOKED) == TryAgain.code
    cluster.beat(server)
    assert not cluster.change(REVOKED)


def test_control_record_waits_only_briefly_for_a_healthy_server_that_stores_nothing(cluster: Cluster) -> None:
    reserved = cluster.reserve(1, page(STATE), copies=0)
    cluster.store_on(cluster.figure(reserved.primary.number), record(STATE, reserved.version))
    token = cluster.await_(1, seen=99)
    cluster.wait(2.0)
    assert not cluster.handed
    cluster.wait(1.2)
    cluster.fsync()
    assert (cluster.answers[token].state, cluster.answers[token].copies) == ("visible", 1)


def test_control_record_upload_replaces_a_suspect_primary(cluster: Cluster) -> None:
    hung = cluster.reserve(1, page(STATE), copies=0).primary.name
    cluster.silent.add(hung)
    cluster.wait(1.0)
    assert cluster.outcome(1).lost and cluster.reserve(1, page(STATE), copies=0).primary.name != hung


def test_only_small_control_records_without_explicit_copies_commit_with_one_server(cluster: Cluster) -> None:
    cluster.die(cluster.figures["web-2"])
    assert cluster.write(record(STATE, 0), record("/shop/a", 0)) == TooFewServers.code
    assert cluster.write(record(STATE, 0, bytes(MIB))) == TooFewServers.code
    assert cluster.write(record(STATE, 0), copies=2) == TooFewServers.code
    assert not cluster.write(record(STATE, 0)) and cluster.version(STATE)


def test_configuration_reaches_new_and_full_servers_and_delays_no_drain() -> None:
    cluster = Cluster(3)
    cluster.change(KEY)
    cluster.add()
    cluster.fill()
    cluster.run(5.0)
    repair = cluster.get(Status()).repair
    assert len(cluster.holders(page_of(KEY))) == 4
    assert (repair.missing, repair.surplus, repair.surplus_dropped) == (0, 0, 0)
    assert cluster.commit(Drain("web-4")).to_move == 0


def test_guards_and_logs_reach_every_server_that_has_room() -> None:
    cluster, names = Cluster(4), ["/shop/_headers", STATE, "/_dws/audit/1", "/shop/_redirects", "/shop/a"]
    cluster.figures["web-4"].bytes_free = 0
    cluster.wait(0.1)
    cluster.write(*(record(name, 0) for name in names))
    cluster.run(3.0)
    assert [len(cluster.holders(name)) for name in names] == [3, 3, 3, 3, 2]


def test_customer_cannot_use_up_the_reserve_of_others_or_of_the_admin(cluster: Cluster) -> None:
    cluster.write(record("/shop/a", 0), record("/blog/a", 0))
    cluster.change(shop := Bucket("shop", history_s=600))
    cluster.fill()
    state = record(STATE, 0, bytes(60 * KIB))
    assert [cluster.write(state) for _ in range(9)] == [""] * 8 + [Full.code]
    assert cluster.change(replace(shop, tags=(("a", "b"),))) == Full.code
    assert not cluster.write(record("/blog/_dws-releases/state", 0))
    assert not cluster.change(replace(shop, history_s=60))
    assert not cluster.change(replace(shop, public=False))
    assert not cluster.change(REVOKED) and not cluster.write(state)


def test_full_error_names_the_history_but_no_bucket(cluster: Cluster) -> None:
    cluster.change(Bucket("shop", history_s=600))
    for _ in range(2):
        cluster.write(record("/shop/a", 0, bytes(5_000)))
    cluster.fill()
    text = cluster.reserve(99, page("/blog/a")).text
    assert "history" in text and "--purge" in text and "shop" not in text and "KiB" not in text


def test_removed_records_do_not_count_towards_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dws.balancer.requests.config_gate.CONFIG_MAX_PAGES", 4)
    monkeypatch.setattr("dws.balancer.requests.config_gate.BUCKET_NAMES_MAX", 1)
    cluster, others = Cluster(), [AccessKey(name, name) for name in "abcd"]
    certificate = HostCertificate("d", for_domain=True)
    assert not any(map(cluster.change, [KEY, Bucket("b"), Domain("d"), certificate]))
    assert cluster.change(others[0]) == OverBound.code
    assert not any(map(cluster.change, [REVOKED, Bucket("b", removed_at=1), Domain("d", removed_at=1)]))
    assert cluster.change(Bucket("c")) == OverBound.code
    assert not any(map(cluster.change, others)) and cluster.change(KEY) == OverBound.code


def test_oldest_removal_is_forgotten_once_no_server_has_the_key(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dws.catalog.tenants.REMOVALS_KEPT", 1)
    monkeypatch.setattr("dws.balancer.requests.config_gate._REVIEW_S", 0.0)
    cluster, staying = Cluster(), [Bucket("b", removed_at=0.5), Domain("d", removed_at=2.0)]
    cluster.change(KEY)
    cluster.die(cluster.figures["web-2"])
    assert not any(map(cluster.change, [REVOKED, *staying]))
    cluster.run(1.0)
    cluster.silent.clear()
    cluster.wait(1.0)  # web-2 is back, but has deleted nothing yet
    cluster.fsync()
    assert cluster.version(page_of(KEY))
    cluster.run(1.0)
    assert not cluster.version(page_of(KEY)) and all(cluster.version(page_of(it)) for it in staying)


def test_backup_without_the_oldest_removal_may_hold_forgotten_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    current = [stored(Domain(f"d{at}", removed_at=at)) for at in (2, 3)]
    assert not may_predate_forgotten([stored(KEY)], current)
    monkeypatch.setattr("dws.tenancy.records.registry.REMOVALS_KEPT", 2)
    assert may_predate_forgotten([stored(KEY)], current)
    assert not may_predate_forgotten([stored(KEY), current[0]], current)


def test_each_bucket_has_its_own_limit_of_passwords(cluster, monkeypatch):
    monkeypatch.setattr("dws.balancer.requests.config_gate.FOLDER_PASSWORDS_MAX", 1)
    codes = [cluster.change(SitePassword(prefix, "ann")) for prefix in ("/a/", "/a/b/", "/b/", "/a/")]
    assert codes == ["", OverBound.code, "", ""]
