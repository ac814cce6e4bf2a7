"""Locations that a client remembers: how old, in which order, and of whom they are."""

from collections.abc import Iterable
from random import Random

import pytest

from dws.client.locations import Locations, LookupStart, PageLocation
from dws.errors import ConfigError

STALE_S = 10.0


def page(version: int, holders: Iterable[int] = (1, 2)) -> PageLocation:
    return version, 3, b"d" * 32, b"", list(holders)


def learnt(locations: Locations, at_s: float, **pages: PageLocation | None) -> None:
    locations.learn([f"/{name}" for name in pages], pages.values(), locations.begin(at_s))


def version(locations: Locations, name: str, now: float) -> int | None:
    """What is remembered of a page; None: the balancer is to be asked."""
    found = locations.find([name], now)
    return found[0][0] if found else None


def test_cached_location_expires_max_stale_s_after_its_lookup() -> None:
    locations = Locations(STALE_S)
    asked = locations.begin(100.0)
    assert version(locations, "/a", 100.0) is None
    locations.learn(["/a"], [page(7)], asked)
    assert [version(locations, "/a", 100.0 + s) for s in (0, 5, 10, 10.1)] == [7, 7, 7, None]


def test_pages_of_one_call_come_from_one_lookup() -> None:
    locations = Locations(STALE_S)
    learnt(locations, 100.0, a=page(1), b=page(2))
    assert [found[0] for found in locations.find(["/b", "/a"], 101.0) or []] == [2, 1]
    learnt(locations, 101.0, b=page(2), c=page(3))
    assert locations.find(["/a", "/b"], 102.0) is None
    assert locations.find(["/b", "/c"], 102.0) is not None
    assert locations.find(["/b", "/none"], 102.0) is None
    assert locations.find([], 102.0) is None


def test_cached_reads_rotate_among_the_holders() -> None:
    locations = Locations(STALE_S)
    learnt(locations, 100.0, a=page(1, [3, 1, 2]))
    firsts = [found[0][4] for _ in range(4) if (found := locations.find(["/a"], 101.0))]
    assert firsts == [[1, 2, 3], [2, 3, 1], [3, 1, 2], [1, 2, 3]]


@pytest.mark.parametrize(
    ("named", "failed", "firsts"),
    [([1, 2, 3, 4], 0, {1, 2}), ([1, 3], 0, {1}), ([3, 1], 0, {1, 3}), ([1, 3, 4], 1, {3, 4})],
    ids=["two near", "one near", "the near one is busy", "the near one failed"],
)
def test_cached_reads_prefer_nearby_holders_in_their_rotation(
    named: list[int], failed: int, firsts: set[int]
) -> None:
    locations = Locations(STALE_S)
    locations.nearness = {1: 1, 2: 1, 3: 0, 4: 0}
    learnt(locations, 100.0, a=page(1, named))
    locations.failed(failed)
    turns = [found[0][4] for _ in range(4) if (found := locations.find(["/a"], 101.0))]
    assert {holders[0] for holders in turns} == firsts
    assert all(set(holders) == set(named) - {failed} for holders in turns)


def test_failed_holder_is_skipped_until_a_new_lookup_returns_it() -> None:
    locations = Locations(STALE_S)
    learnt(locations, 100.0, a=page(1, [1, 2]), b=page(1, [1]))
    locations.failed(1)
    assert [locations.find(["/a"], 101.0)[0][4] for _ in range(3)] == [[2]] * 3  # type: ignore[index]
    assert locations.find(["/b"], 101.0) is None
    learnt(locations, 101.0, b=page(1, [1]))
    assert locations.find(["/b"], 101.0) is not None


@pytest.mark.parametrize("answer", [None, page(2, [])], ids=["removed", "without a holder"])
def test_removed_or_unavailable_page_is_not_cached(answer: PageLocation | None) -> None:
    locations = Locations(STALE_S)
    learnt(locations, 100.0, a=page(1))
    before = locations.begin(100.5)
    learnt(locations, 101.0, a=answer)
    assert version(locations, "/a", 101.0) is None
    locations.learn(["/a"], [page(1)], before)
    assert version(locations, "/a", 101.0) is None, "an answer that was overtaken brought it back"
    learnt(locations, 101.0, a=page(3))
    assert version(locations, "/a", 101.0) == 3


def test_conflicting_results_of_concurrent_lookups_are_not_cached() -> None:
    locations = Locations(STALE_S)
    first, second = locations.begin(100.0), locations.begin(100.1)
    locations.learn(["/a", "/b"], [page(2), page(1)], second)
    locations.learn(["/a", "/b"], [page(1), page(1)], first)
    assert version(locations, "/a", 101.0) is None
    assert version(locations, "/b", 101.0) == 1


@pytest.mark.parametrize("how", ["forget", "saw"])
def test_invalidated_location_requires_a_new_lookup(how: str) -> None:
    locations = Locations(STALE_S)
    learnt(locations, 100.0, a=page(1))
    before = locations.begin(100.5)
    if how == "forget":
        locations.forget(["/a"])
    else:
        locations.saw({"/a": 1, "/b": 5})
        assert version(locations, "/a", 101.0) == 1
        locations.saw({"/a": 2})
    assert version(locations, "/a", 101.0) is None
    locations.learn(["/a"], [page(1)], before)
    assert version(locations, "/a", 101.0) is None
    learnt(locations, 101.0, a=page(2))
    assert version(locations, "/a", 101.0) == 2


def test_cache_evicts_the_oldest_locations_at_its_count_or_byte_limit() -> None:
    locations = Locations(STALE_S, pages_max=2)
    for number in (1, 2, 3):
        learnt(locations, 100.0, **{f"p{number}": page(number)})
    assert [version(locations, f"/p{number}", 100.0) for number in (1, 2, 3)] == [None, 2, 3]
    locations = Locations(STALE_S, bytes_max=5_000)
    for number in range(20):
        learnt(locations, 100.0, **{f"{'long' * 50}{number}": page(number)})
        locations.check()
    assert 0 < len(locations) < 5


def test_stale_lookup_reply_is_not_cached_after_an_eviction() -> None:
    locations = Locations(STALE_S, pages_max=1)
    before = locations.begin(100.0)
    learnt(locations, 100.0, a=page(2))
    learnt(locations, 100.0, b=page(1))
    locations.learn(["/a"], [page(1)], before)
    assert version(locations, "/a", 101.0) is None


@pytest.mark.parametrize("wrong", [-1.0, 0.0, float("inf"), float("nan")])
def test_max_stale_s_must_be_positive_and_finite(wrong: float) -> None:
    with pytest.raises(ConfigError, match="max_stale_s"):
        Locations(wrong)


# -- against a slow model ------------------------------------------------------------------------


class Cluster:
    """All versions that two pages ever had, and when; and lookups on their way, which the balancer answers at
    any moment between question and answer."""

    NAMES = ("/a", "/b")

    def __init__(self, pages_max: int) -> None:
        self.now = 100.0
        self.locations = Locations(STALE_S, pages_max)
        self.ever = {name: [1] for name in self.NAMES}
        self.since = dict.fromkeys([("/a", 0), ("/b", 0)], 0)
        self.until: dict[tuple[str, int], tuple[int, float]] = {}
        """(Name, place in `ever`) → the change by which it appeared, and by which it went, and when."""
        self.changes = 0
        self.seen = dict.fromkeys(self.NAMES, 0)
        """Name → the place in `ever` of the newest version that this client has seen."""
        self.lookups: list[tuple[LookupStart, list[str], list[int] | None]] = []
        self.reused = 0

    def change(self, name: str) -> None:
        """Versions do not rise: what was reserved first may be decided last. 0: removed."""
        ever = self.ever[name]
        self.changes += 1
        self.until[name, len(ever) - 1] = self.changes, self.now
        self.since[name, len(ever)] = self.changes
        ever.append(0 if len(ever) % 5 == 0 else 1000 - len(ever))

    def read(self, names: list[str]) -> None:
        """What is remembered must be good; else a lookup begins."""
        found = self.locations.find(names, self.now)
        if found is None:
            self.lookups.append((self.locations.begin(self.now), names, None))
            if len(self.lookups) > 2:
                self.answer(0)
            return
        self.reused += 1
        places = [self.ever[name].index(each[0]) for name, each in zip(names, found, strict=True)]
        for name, place in zip(names, places, strict=True):
            assert self.until.get((name, place), (0, self.now))[1] >= self.now - STALE_S, "too old"
            assert place >= self.seen[name], "older than what was seen"
        keys = list(zip(names, places, strict=True))
        ends = min(self.until.get(key, (self.changes + 1, 0.0))[0] for key in keys)
        assert max(self.since[key] for key in keys) < ends, "never visible together"

    def decide(self, which: int) -> None:
        """The balancer takes a question in."""
        if self.lookups:
            asked, names, answer = self.lookups[which % len(self.lookups)]
            if answer is None:
                places = [len(self.ever[name]) - 1 for name in names]
                self.lookups[which % len(self.lookups)] = asked, names, places

    def answer(self, which: int) -> None:
        if not self.lookups:
            return
        self.decide(which)
        asked, names, places = self.lookups.pop(which % len(self.lookups))
        assert places is not None
        versions = [self.ever[name][place] for name, place in zip(names, places, strict=True)]
        self.locations.learn(names, [page(each) if each else None for each in versions], asked)
        for name, place in zip(names, places, strict=True):
            self.seen[name] = max(self.seen[name], place)

    def write(self, name: str) -> None:
        """By this client itself."""
        self.change(name)
        self.locations.forget([name])
        self.seen[name] = len(self.ever[name]) - 1

    def stat(self, name: str) -> None:
        self.locations.saw({name: self.ever[name][-1]})
        self.seen[name] = len(self.ever[name]) - 1


STEPS = ["read"] * 4 + ["both", "decide", "answer", "change", "write", "stat"]


def play(cluster: Cluster, rng: Random, steps: int) -> None:
    for _ in range(steps):
        what, which, name = rng.choice(STEPS), rng.randrange(4), rng.choice(cluster.NAMES)
        match what:
            case "read":
                cluster.read([name])
            case "both":
                cluster.read(list(cluster.NAMES))
            case "decide" | "answer":
                getattr(cluster, what)(which)
            case _:
                getattr(cluster, what)(name)
        cluster.locations.check()
        cluster.now += rng.choice([0.0, 0.0, 0.5, 2.0])


@pytest.mark.parametrize("pages_max", [1, 2])
def test_cached_reads_are_monotonic_and_within_the_staleness_limit(pages_max: int, seed: int) -> None:
    rng = Random(seed)
    reused = 0
    for _ in range(100):
        cluster = Cluster(pages_max)
        play(cluster, rng, 200)
        reused += cluster.reused
    assert reused > 500
