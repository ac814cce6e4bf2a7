"""Names in order, beside the obvious model: the sorted list of what is there."""

from collections.abc import Callable
from random import Random
from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from dws.balancer.core.events import Tick
from dws.balancer.metadata import name_index
from dws.balancer.metadata.catalog import Catalog
from dws.balancer.metadata.listing import Listings
from dws.balancer.metadata.name_index import STEP, NameIndex
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import List
from tests.balancer.desk import Desk, record

NAMES = st.text("ab/é\U0010ffff", min_size=0, max_size=4).map(lambda text: f"/{text}")


def wanted(names: set[str], prefix: str, after: str, limit: int) -> tuple[list[str], bool]:
    found = sorted((name for name in names if name.startswith(prefix) and name > after), key=str.encode)
    return found[:limit], len(found) > limit


class OrderBesideAModel(RuleBasedStateMachine):
    """Blocks and steps are small here, so that few names bring about all that a million do."""

    def __init__(self) -> None:
        super().__init__()
        self.patch = pytest.MonkeyPatch()
        self.patch.setattr(name_index, "STEP", 3)
        self.patch.setattr(name_index, "_RENEWAL", 2)
        self.patch.setattr(name_index, "_MANY", 8)
        self.patch.setattr(name_index, "_FEW", 4)
        self.patch.setattr(name_index, "_RENEWALS", 1)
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
            # As a message brings it: an object of its own.
            self.catalog.show(record(name.encode().decode(), self.version), [], 0.0)
            self.there.add(name)

    @rule(names=st.lists(NAMES, max_size=12))
    def remove(self, names: list[str]) -> None:
        for name in names:
            assert self.catalog.hide(name, 0.0) == (name in self.there)
            self.there.discard(name)

    @rule(prefix=NAMES)
    def remove_below(self, prefix: str) -> None:
        self.remove([name for name in self.there if name.startswith(prefix)])

    @rule()
    def step(self) -> None:
        self.catalog.order_names()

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
            self.catalog.check()

    def teardown(self) -> None:
        if self.version:
            assert self.catalog.names_from("", "", 1_000) == wanted(self.there, "", "", 1_000)
        self.patch.undo()


TestOrderBesideAModel: Any = OrderBesideAModel.TestCase
TestOrderBesideAModel.settings = settings(stateful_step_count=25, deadline=None)


class Counted(str):
    """A name that counts how often any is compared with another."""

    __slots__ = ()
    __hash__ = str.__hash__
    compared = 0

    def __lt__(self, other: str) -> bool:
        Counted.compared += 1
        return str.__lt__(self, other)


def longest_step(count: int) -> int:
    """Comparisons of the longest step while so many names are added, and most go again."""
    rng = Random(count)
    names = [Counted(f"/{rng.getrandbits(64):016x}") for _ in range(count)]
    in_order = sorted(names)
    pages: dict[str, bytes] = {}
    tried = NameIndex(pages, [])
    steps = []

    def counted(step: Callable[..., Any], *arguments: Any) -> Any:
        Counted.compared = 0
        result = step(*arguments)
        steps.append(Counted.compared)
        return result

    for name in names:
        pages[name] = b""
        counted(tried.note, name, True)
    while not counted(tried.work):
        pass
    for name in in_order[count // 10 :]:
        del pages[name]
        counted(tried.note, name, False)
    while not counted(tried.work):
        pass
    listed = counted(tried.names_from, "", "", LIST_MAX_ENTRIES)
    assert listed == (in_order[:LIST_MAX_ENTRIES], True)
    assert counted(tried.names_from, "", in_order[count // 10 - 1], 1) == ([], False)
    return max(steps)


@pytest.mark.slow
def test_index_step_cost_stays_bounded_as_the_name_count_grows() -> None:
    """To sort them all takes four times as many comparisons, and more."""
    assert longest_step(48_000) < 1.5 * longest_step(12_000)


def test_listings_take_turns_with_other_requests() -> None:
    desk = Desk()
    for number in range(3 * STEP):
        desk.balancer.catalog.show(record(f"/{number:05}", number + 1), [], desk.now)
    desk.balancer.catalog.names_from("", "", 1)
    ahead = [desk.ask(List("", "", 3 * STEP)) for _ in range(4)]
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
