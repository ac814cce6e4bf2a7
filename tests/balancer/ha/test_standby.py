"""A balancer that does not lead: what it learns, what it leaves unanswered, and what the one that follows has
of it."""

from random import Random
from typing import Any

from dws.balancer.balancer import Balancer
from dws.balancer.core.events import (
    Answered,
    Ask,
    Beaten,
    ClientAsked,
    Connect,
    DecisionsApplied,
    ServerAsked,
    Tick,
)
from dws.balancer.ha.standby import Standby
from dws.catalog.catalog import Catalog
from dws.catalog.consistency import check_catalog
from dws.protocol.effects import Answer, Effects
from dws.protocol.messages import (
    Change,
    Changes,
    ChangesAre,
    Dropped,
    Error,
    Locate,
    Located,
    ManifestPage,
    Record,
    Status,
    Sums,
    SumsAre,
    Welcome,
)
from dws.stores.interface import CatalogHead, Decision, KnownServer
from tests.balancer.desk import HASTY, Figure, batch_id, record

HEAD = CatalogHead(b"c" * 16, 1, 11, 0, [KnownServer(1, b"a" * 16, "web-1")], False, 1)


def decided(number: int, *records: Record, **fields: Any) -> DecisionsApplied:
    return DecisionsApplied([Decision(number, batch_id(number), number, list(records), [], 600.0, **fields)])


def only(effects: Effects, kind: type[Any]) -> Any:
    (found,) = [effect for effect in effects if isinstance(effect, kind)]
    return found


class Scene:
    """One server, which the catalog knows, and a balancer that stands by."""

    def __init__(self) -> None:
        self.web = Figure("web-1", b"a" * 16, 5)
        self.standby = Standby(HEAD, Catalog(), HASTY, 0.0)
        self.log: list[Change] = []

    def store(self, *records: Record, dropped: tuple[Dropped, ...] = ()) -> None:
        self.web.number += 1
        self.web.held |= {(each.name, each.version): each for each in records}
        for each in dropped:
            del self.web.held[each.name, each.version]
        self.log.append(Change(self.web.number, list(records), list(dropped)))

    def beat(self, now: float) -> Effects:
        self.web.sequence += 1
        return self.standby.handle(
            Beaten(self.web.id, self.web.incarnation, self.web.sequence, self.web.beat()), now
        )

    def answer(self, machine: Standby | Balancer, effects: Effects, now: float) -> list[object]:
        """What the server is asked, it answers, until it is asked nothing more; what it was asked."""
        asked: list[object] = []
        while asks := [effect for effect in effects if isinstance(effect, Ask)]:
            effects = []
            for ask in asks:
                asked.append(ask.message)
                answer: object = None
                if isinstance(ask.message, Sums):
                    answer = SumsAre(self.web.number, self.web.sums())
                elif isinstance(ask.message, Changes):
                    answer = ChangesAre(self.web.number, self.log[ask.message.since :])
                if answer is not None:
                    effects += machine.handle(Answered(ask.tag, answer), now)
        return asked


def test_standby_tracks_server_inventories_and_decisions() -> None:
    scene = Scene()
    effects = scene.standby.handle(ServerAsked(1, scene.web.hello()), 1.0)
    assert only(effects, Connect).server == 1
    assert [type(each) for each in scene.answer(scene.standby, effects, 1.0)] == [Sums]
    page = record("/a", 1)
    scene.store(page)
    assert scene.answer(scene.standby, scene.beat(1.2), 1.2) == [Changes(5, 0)]
    scene.standby.handle(decided(1, page), 1.3)
    assert scene.standby.catalog.pages["/a"].holders == (1,)
    # It may hear of a decision before the copies.
    later = record("/b", 2)
    scene.standby.handle(decided(2, later), 1.4)
    scene.store(later)
    scene.answer(scene.standby, scene.beat(1.5), 1.5)
    assert scene.standby.catalog.pages["/b"].holders == (1,)
    scene.standby.check()
    check_catalog(scene.standby.catalog)


def test_standby_follows_a_busy_server_while_it_reads_its_page_list() -> None:
    scene = Scene()
    scene.store(record("/a", 1))
    summing = only(scene.standby.handle(ServerAsked(1, scene.web.hello()), 1.0), Ask)
    reading = only(scene.standby.handle(Answered(summing.tag, SumsAre(1, scene.web.sums())), 1.0), Ask)
    scene.store(record("/b", 2))
    assert scene.answer(scene.standby, scene.beat(1.2), 1.2) == [Changes(5, 1)]
    scene.standby.handle(Answered(reading.tag, ManifestPage(1, scene.web.manifest(1), b"")), 1.3)
    assert scene.beat(1.4) == []
    assert scene.standby.catalog.inventories[1].sums == scene.web.sums()


def test_standby_refuses_clients_and_holds_the_latest_server_hello() -> None:
    scene = Scene()
    told = only(scene.standby.handle(ClientAsked(1, Status()), 1.0), Answer).message
    assert isinstance(told, Error) and told.leader == "" and told.retry_s
    assert isinstance(scene.standby.locate(Locate(["/a"]), 1.0), Error)
    hello = scene.web.hello()
    assert not [each for each in scene.standby.handle(ServerAsked(2, hello), 1.0) if isinstance(each, Answer)]
    # The next one takes its place.
    assert only(scene.standby.handle(ServerAsked(3, hello), 3.0), Answer).token == 2
    assert [event.token for event in scene.standby.held()] == [3]


def test_promoted_standby_requests_only_new_changes_from_servers() -> None:
    scene = Scene()
    scene.answer(scene.standby, scene.standby.handle(ServerAsked(1, scene.web.hello()), 1.0), 1.0)
    pages = [record(f"/{number}", 1) for number in range(9)]
    scene.store(*pages)
    scene.answer(scene.standby, scene.beat(1.2), 1.2)
    scene.standby.handle(decided(1, *pages), 1.3)
    # This the standby has not heard of.
    scene.store(record("/0", 2), dropped=(Dropped("/1", 1),))
    head = CatalogHead(HEAD.cluster, 2, 22, 1, HEAD.servers, False, 1)
    balancer = Balancer(
        head, scene.standby.catalog, lambda batch: None, lambda epoch, nonce: True, HASTY, Random(1), 2.0
    )
    (held,) = scene.standby.held()
    welcome = only(balancer.handle(held, 2.0), Answer).message
    assert isinstance(welcome, Welcome)
    scene.web.told = (welcome.cluster, welcome.epoch, welcome.nonce, welcome.decision)
    asked = scene.answer(balancer, balancer.handle(ServerAsked(2, scene.web.hello()), 2.1), 2.1)
    assert asked[:2] == [Changes(5, 1), Sums(5)]
    located = balancer.locate(Locate(["/0", "/1", "/2"]), 2.2)
    assert isinstance(located, Located)
    assert [list(page[4]) for page in located.pages if page] == [[1], [], [1]]
    balancer.check()
    check_catalog(balancer.catalog)


def test_standby_compares_checksums_if_a_server_rejects_change_requests() -> None:
    scene = Scene()
    scene.answer(scene.standby, scene.standby.handle(ServerAsked(1, scene.web.hello()), 1.0), 1.0)
    scene.store(record("/a", 1))
    ask = only(scene.beat(1.2), Ask)
    assert scene.standby.handle(Answered(ask.tag, Error("bad-request", "what?")), 1.2) == []
    assert isinstance(only(scene.beat(1.4), Ask).message, Changes)
    asked = [each for each in scene.beat(1.4 + HASTY.behind_s) if isinstance(each, Ask)]
    assert [type(each.message) for each in asked] == [Changes]
    scene.standby.handle(Answered(asked[0].tag, Error("bad-request", "what?")), 4.0)
    assert isinstance(only(scene.standby.handle(Tick(), 5.0), Ask).message, Sums)


def test_standby_drops_the_hello_and_copies_of_a_forgotten_server() -> None:
    scene = Scene()
    scene.answer(scene.standby, scene.standby.handle(ServerAsked(1, scene.web.hello()), 1.0), 1.0)
    page = record("/a", 1)
    scene.store(page)
    scene.answer(scene.standby, scene.beat(1.2), 1.2)
    scene.standby.handle(decided(1, page), 1.3)
    scene.standby.handle(decided(2, server=KnownServer(2, b"b" * 16, "web-2")), 1.4)
    assert only(scene.standby.handle(decided(3, forget=1), 1.5), Answer).token == 1
    assert scene.standby.held() == [], "a failover would register the server again"
    assert scene.standby.catalog.pages["/a"].holders == ()
    assert scene.beat(1.6) == [] and 1 not in scene.standby.catalog.inventories
    scene.standby.check()


def test_page_keeps_its_holders_when_its_expiry_changes() -> None:
    standby, renewed = Standby(HEAD, Catalog([record("/a", 1)]), HASTY, 0.0), record("/a", 1)
    standby.catalog.inventories[1].hold_all([record("/a", 1)], 0.0)
    renewed.expires = 99
    standby.handle(decided(2, renewed), 0.0)
    entry = standby.catalog.pages["/a"]
    assert (entry.expires, entry.holders) == (99, (1,))
    check_catalog(standby.catalog)


def test_standby_is_preparing_until_it_knows_most_locations(monkeypatch):
    monkeypatch.setattr("dws.balancer.ha.standby._UNREAD_MAX", 2)
    scene, pages = Scene(), [record(f"/{number}", 1) for number in range(5)]
    standby = scene.standby
    assert not standby.is_preparing(0.0)
    standby.handle(decided(1, *pages), 0.0)
    assert standby.is_preparing(0.0)
    scene.store(*pages)
    standby.handle(ServerAsked(1, scene.web.hello()), 0.0)
    scene.beat(0.0)
    assert standby.is_preparing(0.0)
    standby.catalog.inventories[1].hold_all(pages[:3], 0.0)
    assert not standby.is_preparing(0.0)
    # Lost pages are on no server, so there is nothing to wait for.
    standby.handle(decided(2, *(record(f"/lost/{number}", 2) for number in range(5))), 0.0)
    assert not standby.is_preparing(0.0)
