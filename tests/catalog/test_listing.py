"""Listings, compared with the sorted list of the names that exist."""

from typing import Any

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from dws.balancer.core.events import Tick
from dws.catalog.catalog import Catalog
from dws.catalog.consistency import check_catalog
from dws.catalog.listing import Listings
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import List
from tests.balancer.catalogs import WatchedRows, hide, show
from tests.balancer.desk import Desk, record

NAMES = st.text("ab/é\U0010ffff", min_size=0, max_size=4).map(lambda text: f"/{text}")


def wanted(names: set[str], prefix: str, after: str, limit: int) -> tuple[list[str], bool]:
    found = sorted((name for name in names if name.startswith(prefix) and name > after), key=str.encode)
    return found[:limit], len(found) > limit


class OrderBesideAModel(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.there: set[str] = set()
        self.version = 0

    @initialize(names=st.sets(NAMES))
    def begin(self, names: set[str]) -> None:
        self.catalog = Catalog(record(name, 1) for name in sorted(names, key=hash))
        self.there = set(names)
        self.version = 1

    @rule(names=st.lists(NAMES, max_size=12))
    def put(self, names: list[str]) -> None:
        for name in names:
            self.version += 1
            show(self.catalog, record(name, self.version), [], 0.0)
            self.there.add(name)

    @rule(names=st.lists(NAMES, max_size=12))
    def remove(self, names: list[str]) -> None:
        for name in names:
            assert hide(self.catalog, name, 0.0) == (name in self.there)
            self.there.discard(name)

    @rule(prefix=NAMES)
    def remove_below(self, prefix: str) -> None:
        self.remove([name for name in self.there if name.startswith(prefix)])

    @rule(is_slow=st.booleans())
    def reopen(self, is_slow: bool) -> None:
        self.catalog = WatchedRows(self.catalog).open()
        self.catalog.is_slow = lambda: is_slow

    @rule(prefix=st.just("") | NAMES, after=st.just("") | NAMES, limit=st.integers(1, 10))
    def list(self, prefix: str, after: str, limit: int) -> None:
        assert self.catalog.names_from(prefix, after, limit) == wanted(self.there, prefix, after, limit)

    @rule(
        prefix=st.sampled_from(["", "/", "/a", "/a/"]),
        after=st.just("") | NAMES,
        limit=st.integers(1, 10),
        delimiter=st.sampled_from(["/", "é", "ab", "aa"]),
    )
    def list_folders(self, prefix: str, after: str, limit: int, delimiter: str) -> None:
        parts = [name[len(prefix) :].partition(delimiter) for name in self.there if name.startswith(prefix)]
        is_folder = {prefix + head + cut: bool(cut) for head, cut, _ in parts}
        names, more = wanted(set(is_folder), prefix, after, limit)
        listings = Listings(self.catalog)
        answers = listings.asked(1, List(prefix, after, limit, delimiter), 0.0)
        while not answers:
            answers = listings.step(0.0)
        listing = answers[0].message
        assert listing.folders == [name for name in names if is_folder[name]]
        assert [each.name for each in listing.records] == [name for name in names if not is_folder[name]]
        assert (listing.more, listing.last) == (more, max(names, default=""))

    @invariant()
    def all_is_where_it_belongs(self) -> None:
        if self.version:
            check_catalog(self.catalog)

    def teardown(self) -> None:
        if self.version:
            assert self.catalog.names_from("", "", 1_000) == wanted(self.there, "", "", 1_000)


TestOrderBesideAModel: Any = OrderBesideAModel.TestCase
TestOrderBesideAModel.settings = settings(stateful_step_count=25, deadline=None)


def test_listings_take_turns_with_other_requests() -> None:
    desk = Desk()
    for number in range(LIST_MAX_ENTRIES):
        show(desk.balancer.catalog, record(f"/{number:05}", number + 1), [], desk.now)
    ahead = [desk.ask(List("", "", LIST_MAX_ENTRIES)) for _ in range(4)]
    asked = desk.ask(List("", "", 2))
    assert ahead[0] in desk.answers and asked not in desk.answers
    steps = 0
    while asked not in desk.answers:
        assert desk.balancer.wake_at() <= desk.now
        desk.happen(Tick())
        steps += 1
    assert steps > 1
    assert [each.name for each in desk.answers[asked].records] == ["/00000", "/00001"]
    assert desk.balancer.wake_at() > desk.now
