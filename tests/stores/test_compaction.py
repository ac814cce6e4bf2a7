"""Space comes back: however often pages are stored anew, segments hold little that nobody wants."""

import random

import pytest

from dws.errors import Refused
from dws.stores.pages import segments
from tests.stores.pages import Opener, blob, content, dropping, storing

SEGMENT = 50_000


@pytest.mark.parametrize("rests", [False, True])
def test_pages_stored_anew_take_the_space_of_the_old_ones(
    opener: Opener, monkeypatch: pytest.MonkeyPatch, rests: bool
) -> None:
    monkeypatch.setattr(segments, "SEGMENT_BYTES", SEGMENT)
    now = 0.0
    store = opener(clock=lambda: now)
    rng = random.Random(1)
    held = {f"/{number}": 1 for number in range(300)}
    store.commit([storing(store, *(blob(name, 1, 1000) for name in held))])
    for version in range(2, 60):
        # Any pages, so that each segment keeps some that are wanted.
        chosen = rng.sample(sorted(held), 30)
        store.commit([storing(store, *(blob(name, version, 1000) for name in chosen))])
        store.commit([dropping(store, *((name, held[name]) for name in chosen))])
        held |= dict.fromkeys(chosen, version)
        if rests:
            while store.rest() is not None:
                now += 1
        else:
            store._checkpoint()
        used = sum(each.stat().st_size for each in (store.path / "segments").iterdir())
        # A third is waste at most, but for one segment, the last one, and what is being moved.
        assert used < 1.5 * (300 * 1200 + SEGMENT) + 3 * SEGMENT, version
    for killed in (True, False):
        assert all(store.get(name, version) == content(name, version, 1000) for name, version in held.items())
        assert store.usage()[0] == 300
        if killed:
            store._failure = Refused("killed")
            store = opener()
