"""What a balancer that starts on a saved replica map asks the web servers, and what it believes meanwhile."""

from random import Random

import pytest

from dws.balancer.balancer import Balancer
from dws.balancer.replica_map.entries import MapSize
from dws.balancer.replica_map.loading import load_catalog
from dws.balancer.replica_map.saving import MapSaver, SaveSettings
from dws.protocol.messages import Change, Changes, ChangesAre, Error, List, Locate, Manifest, Sums
from dws.protocol.names import bucket_of
from dws.stores.interface import Decision
from tests.balancer.desk import Desk, record

PAGES = [record(f"/{number}", number + 1) for number in range(10)]


class Restarted(Desk):
    """One server stores PAGES, and the balancer has restarted on a map that says so."""

    def __init__(self):
        super().__init__("web-1")
        self.web, self.asked, self.changes = self.figures["web-1"], [], ChangesAre(1, [])
        saver = MapSaver(self.balancer.catalog, MapSize(), SaveSettings(), self.now)
        self.store_on(self.web, *PAGES)
        store, saved = self.store, [saver.last_write().changes]
        store.commit([Decision(store.decision + 1, bytes(16), 0, PAGES, [], 0.0)], store.epoch)
        catalog, _ = load_catalog(store.open(), store.load(), saved, self.now)
        self.balancer = Balancer(
            store.head, catalog, store.outcome, store.knows_start, self.config, Random(1), self.now
        )

    def answer_of(self, figure, question):
        if isinstance(question, Changes | Sums | Manifest) and self.store.epoch > 1:
            self.asked.append(question)
        return self.changes if isinstance(question, Changes) else super().answer_of(figure, question)

    def holders(self, name):
        return list(self.get(Locate([name])).pages[0][4])


@pytest.mark.parametrize("has_restarted", [False, True])
def test_quick_start_requests_only_recent_changes_and_checksums(has_restarted):
    desk = Restarted()
    late = record("/late", 20)
    desk.store_on(desk.web, late, tell=False)
    desk.changes = ChangesAre(2, [Change(2, [late], [])])
    if has_restarted:
        desk.web.restart()
    desk.hello(desk.web)
    desk.answer_asks()
    assert desk.asked == [Changes(desk.web.incarnation, 1), Sums(desk.web.incarnation)]
    assert desk.holders("/3") == [desk.web.no]
    assert desk.balancer.catalog.holds(desk.web.no, "/late", 20)


def test_the_map_is_not_believed_before_the_checksums_match():
    desk = Restarted()
    desk.hello(desk.web)
    assert desk.holders("/3") == []


def test_a_page_that_the_server_lost_meanwhile_is_found_by_reading_one_bucket():
    desk = Restarted()
    del desk.web.held["/3", 4]
    desk.rejoin(desk.web)
    assert [each.bucket for each in desk.asked if isinstance(each, Manifest)] == [bucket_of(4)]
    assert (desk.holders("/3"), desk.holders("/4")) == ([], [desk.web.no])


def test_a_server_that_rejects_the_request_for_changes_is_compared():
    desk = Restarted()
    desk.changes = Error("bad-request", "unknown message")
    desk.hello(desk.web)
    desk.wait(0.5)
    assert desk.holders("/3") == [desk.web.no]


def test_the_first_listing_is_answered_at_once():
    listing = Restarted().get(List("", "/2", 2))
    assert [each.name for each in listing.records] == ["/3", "/4"]
