"""What a balancer that starts on a checkpoint asks the web servers, and what it believes meanwhile."""

from random import Random

import pytest
from msgspec.structs import replace

from dws.balancer.balancer import Balancer
from dws.catalog.consistency import check_catalog
from dws.protocol.messages import Change, Changes, ChangesAre, Error, List, Locate, Manifest, Sums
from dws.protocol.names import bucket_of
from dws.stores.interface import Decision
from tests.balancer.catalogs import WatchedRows
from tests.balancer.desk import Desk, record

PAGES = [record(f"/{number}", number + 1) for number in range(10)]


class Restarted(Desk):
    """One server stores `pages`, and the balancer has restarted on a checkpoint that says so."""

    def __init__(self, pages=PAGES, disowned=()):
        super().__init__("web-1")
        self.web, self.asked, self.changes = self.figures["web-1"], [], ChangesAre(1, [])
        self.store_on(self.web, *pages)
        store, earlier = self.store, self.balancer.catalog
        store.commit([Decision(store.decision + 1, bytes(16), 0, pages, [], 0.0)], store.epoch)
        earlier.apply(store.decisions[-1], [self.web.no], self.now)
        for copy in disowned:
            earlier.inventories[self.web.no].disown(*copy, self.now)
        self.rows = WatchedRows(earlier)
        catalog = self.rows.open(self.now)
        self.balancer = Balancer(
            store.open(), catalog, store.outcome, store.knows_start, self.config, Random(1), self.now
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
    assert desk.balancer.catalog.inventories[desk.web.no].holds("/late", 20)


def test_saved_locations_are_not_believed_before_the_checksums_match():
    desk = Restarted()
    desk.hello(desk.web)
    assert desk.holders("/3") == []


def test_a_page_that_the_server_lost_meanwhile_is_found_by_reading_one_bucket():
    desk = Restarted()
    del desk.web.held["/3", 4]
    desk.rejoin(desk.web)
    assert [each.bucket for each in desk.asked if isinstance(each, Manifest)] == [bucket_of(4)]
    assert (desk.holders("/3"), desk.holders("/4")) == ([], [desk.web.no])


def test_a_replica_that_the_saved_locations_lack_is_found():
    desk = Restarted()
    desk.balancer.catalog.inventories[desk.web.no].release_all([("/3", 4)])
    desk.rejoin(desk.web)
    assert desk.holders("/3") == [desk.web.no]


@pytest.mark.parametrize("was_deleted", [False, True])
def test_a_disowned_replica_counts_again_unless_the_server_has_deleted_it(was_deleted):
    desk = Restarted(disowned=[("/3", 4)])
    if was_deleted:
        del desk.web.held["/3", 4]
    desk.rejoin(desk.web)
    desk.wait(desk.config.garbage_s + 1)
    assert desk.holders("/3") == ([] if was_deleted else [desk.web.no]) and not desk.take_drops()
    check_catalog(desk.balancer.catalog)


def test_a_restart_reads_no_more_rows_with_many_pages():
    pages = [replace(record(f"/{number}/a", number + 1), copies=1) for number in range(1_000)]
    desks = [Restarted(pages[:10]), Restarted(pages)]
    for desk in desks:
        desk.rejoin(desk.web)
        desk.wait(2.0)
        assert not any(isinstance(each, Manifest) for each in desk.asked)
    assert desks[0].rows.reads == desks[1].rows.reads


def test_a_server_that_rejects_the_request_for_changes_is_compared():
    desk = Restarted()
    desk.changes = Error("bad-request", "unknown message")
    desk.hello(desk.web)
    desk.wait(0.5)
    assert desk.holders("/3") == [desk.web.no]


def test_the_first_listing_is_answered_at_once():
    listing = Restarted().get(List("", "/2", 2))
    assert [each.name for each in listing.records] == ["/3", "/4"]
