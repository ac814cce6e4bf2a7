"""Both ends of a lease: the balancer, and the holder's machine, whose messages the test carries."""

from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from dws.balancer.requests.leases import BARRED_S
from dws.client.lease import IDLE_S, NAMES_MAX, Lease
from dws.client.lookup import Lookup, pages_of
from dws.errors import BadRequest, Unreachable
from dws.protocol.changed_folders import ChangedFolders
from dws.protocol.limits import HELD_MAX_FOLDERS, HOLDERS_MAX
from dws.protocol.messages import Abort, Error, Held, Hold, Locate, Located, Mark
from tests.balancer.desk import HASTY, Desk, batch_id, page

ID = b"h" * 16
NAMES = ["/a", "/absent"]


class Gateway:
    """Holds a lease, remembers NAMES, and has a Hold that waits at the balancer."""

    def __init__(self) -> None:
        self.desk = Desk("web-1", "web-2")
        self.version = self.desk.put(1, "/a", on=("web-1", "web-2"))
        self.lease = Lease(ID)
        self.lookups = {name: Lookup((name,), {}, None) for name in NAMES}
        assert self.sees() is None
        self.ask()
        self.hear()
        self.ask()
        self.learn(self.desk.get(Locate(NAMES, with_records=True)))
        assert self.sees() == [self.version, 0]

    def ask(self) -> None:
        self.token = self.desk.ask(self.lease.poll(self.desk.now))

    def hear(self) -> None:
        self.lease.answered(self.desk.answers[self.token], self.desk.now)

    def learn(self, located: Located) -> None:
        for name, found in zip(NAMES, pages_of(NAMES, located, 0.0), strict=True):
            self.lookups[name] = Lookup((name,), {name: found} if found else {}, located.shown)

    def sees(self, names: list[str] = NAMES) -> list[int] | None:
        lookups = [self.lookups[name] for name in names]
        is_covered = self.lease.covers(lookups, self.desk.now)
        return [lookup.version(*lookup.names) for lookup in lookups] if is_covered else None

    def is_waited_for(self, batch: int) -> bool:
        """By a removal that is durable now."""
        token = self.desk.remove(batch, "/a")
        self.desk.fsync()
        return token not in self.desk.answers


@pytest.fixture
def gateway() -> Gateway:
    return Gateway()


def test_decision_is_visible_only_after_the_lease_holder_acknowledges_it(gateway: Gateway) -> None:
    desk = gateway.desk
    assert gateway.is_waited_for(2)
    abort = desk.ask(Abort(batch_id(2)))
    assert desk.outcome(2).state == "open" and abort not in desk.answers
    assert desk.version("/a") == gateway.version
    gateway.hear()
    assert gateway.sees() is None and gateway.sees(["/absent"]) == [0]
    gateway.ask()
    assert desk.answers[abort].state == "visible" and not desk.version("/a")


def test_expiry_waits_for_the_lease_holder_to_acknowledge_it(gateway: Gateway) -> None:
    desk = gateway.desk
    desk.wait(0.1)
    desk.reserve(2, page("/a", b"bytes"), keep_s=5.0)
    desk.await_(2)
    desk.fsync()
    gateway.hear()
    gateway.ask()
    desk.wall_offset_s += 10
    desk.wait(0.1)
    desk.fsync()
    assert desk.answers[gateway.token].names == ["/a"] and desk.version("/a")
    gateway.hear()
    gateway.ask()
    assert not desk.version("/a")


def test_lease_does_not_cover_lookups_made_before_a_change_is_visible(gateway: Gateway) -> None:
    overtaken = gateway.desk.get(Locate(NAMES, with_records=True))
    assert gateway.is_waited_for(2)
    gateway.hear()
    between = gateway.desk.get(Locate(NAMES, with_records=True))
    gateway.ask()
    for located in overtaken, between:
        gateway.learn(located)
        assert gateway.sees() is None
    gateway.learn(gateway.desk.get(Locate(NAMES, with_records=True)))
    assert gateway.sees() == [0, 0]


def test_hung_lease_holder_delays_one_write_and_is_temporarily_barred(gateway: Gateway) -> None:
    desk = gateway.desk
    assert gateway.is_waited_for(2)
    desk.wait(0.95)
    assert gateway.sees() is None and desk.version("/a")
    desk.wait(0.1)
    assert not desk.version("/a")
    gateway.hear()
    assert gateway.lease.until <= desk.now
    gateway.ask()
    assert desk.answers[gateway.token].code == "refused" and not gateway.is_waited_for(3)
    gateway.hear()
    desk.wait(BARRED_S)
    assert desk.get(Hold(ID, 9, None, 1.0)).lease_s == 1.0


def test_released_lease_does_not_delay_writes(gateway: Gateway) -> None:
    gateway.desk.ask(gateway.lease.release())
    gateway.hear()
    assert gateway.sees() is None and not gateway.is_waited_for(2)


def test_out_of_order_release_does_not_end_the_lease(gateway: Gateway) -> None:
    assert gateway.desk.get(Hold(ID, 1, None, 0.0)).code == "refused"
    assert gateway.is_waited_for(2)


def test_lease_is_renewed_without_gaps_until_the_holder_is_idle(gateway: Gateway) -> None:
    desk, lease = gateway.desk, gateway.lease
    idle_at = desk.now + IDLE_S
    while desk.now < idle_at:
        assert gateway.token not in desk.answers
        desk.wait(0.2)
        assert lease.until > desk.now
        gateway.hear()
        gateway.ask()
    gateway.hear()
    assert lease.poll(desk.now) is None and not gateway.is_waited_for(2)


def test_server_restart_invalidates_cached_lookups(gateway: Gateway) -> None:
    before = gateway.desk.get(Locate(NAMES, with_records=True))
    gateway.desk.rejoin(gateway.desk.figures["web-1"])
    gateway.hear()
    gateway.learn(before)
    assert gateway.lease.until > gateway.desk.now and gateway.sees() is None


def test_lease_holders_are_limited_and_leases_can_be_disabled() -> None:
    desk = Desk()
    answers = [desk.get(Hold(batch_id(each), 1, None, 9.0)) for each in range(HOLDERS_MAX + 1)]
    assert answers[-2].lease_s == 1.0 and answers[-1].code == "refused"
    assert Desk(config=replace(HASTY, lease_s=0.0)).get(Hold(ID, 1, None, 1.0)).code == "bad-request"


@pytest.mark.parametrize(
    ("answer", "again_s"),
    [(None, 0.5), (Unreachable(""), 0.5), (Error("bad-request", ""), 60.0), (BadRequest(""), 60.0)],
)
def test_lease_retry_delay_depends_on_the_error(answer: Any, again_s: float) -> None:
    lease = Lease(ID)
    lease.covers([], 0.0)
    assert lease.poll(0.0) and not lease.poll(0.0)
    lease.answered(answer, 0.0)
    assert not lease.covers([], again_s - 0.1)
    assert not lease.poll(again_s - 0.1) and lease.poll(again_s)


def test_evicted_change_still_invalidates_older_lookups() -> None:
    lease = Lease(ID)
    lease.covers([], 0.0)
    for decision, names in enumerate([None, ["/a"], [f"/{each}" for each in range(NAMES_MAX)]]):
        lease.poll(0.0)
        lease.answered(Held(Mark(1, decision, 0), names, 1.0), 0.0)
    for decision, is_current in (0, False), (1, True):
        assert lease.covers([Lookup(("/a",), {}, Mark(1, decision, 0))], 0.0) == is_current
    assert lease.covers([Lookup(("/site/a",), {}, Mark(1, 0, 0))], 0.0)


@pytest.mark.parametrize(("written", "is_kept"), [("/data/a", True), ("/absent", False)])
def test_idle_holder_keeps_the_lookups_of_unchanged_folders(gateway, written, is_kept):
    gateway.desk.ask(gateway.lease.release())
    gateway.hear()
    gateway.desk.put(2, written, on=("web-1", "web-2"))
    assert gateway.sees() is None
    gateway.ask()
    gateway.hear()
    assert gateway.sees() == ([gateway.version, 0] if is_kept else None)


def test_summary_of_changed_folders_never_misses_a_change():
    random, summary, model = Random(1), ChangedFolders(0), {}
    for step in range(1, 1000):
        folder, decision = f"/{random.randrange(2 * HELD_MAX_FOLDERS)}/", step + random.randrange(50)
        summary.note([f"{folder}a/b"], decision)
        model[folder] = max(model.get(folder, 0), decision)
        assert all(summary.last_change(f"{each}c") >= last for each, last in model.items())
        assert summary.since(step) is not None
        if (folders := summary.since(since := random.randrange(step))) is not None:
            assert set(folders) == {each for each, last in model.items() if last > since}
    assert summary.since(0) is None
