"""The shared cache: its memory budget, its resistance to scans, and pinned values."""

import random
from contextlib import ExitStack

import pytest

from dws.primitives.cache import ENTRY_BYTES, Cache, Section
from tests.support.seeds import seeds

SIZE = 1_000 - ENTRY_BYTES


def read(section: Section[object, str], key: object) -> bool:
    """Read through the cache, as a server does. Return True on a hit."""
    if section.get(key) is not None:
        return True
    section.put(key, "value", SIZE)
    return False


def test_a_scan_does_not_evict_popular_entries() -> None:
    section = Section(Cache(100 * 1_000))
    for _ in range(3):
        for key in range(50):
            read(section, key)
    for key in range(10_000):
        read(section, ("scan", key))
    assert all(key in section for key in range(50))


def test_entries_that_are_no_longer_read_make_way_for_a_new_working_set() -> None:
    section = Section(Cache(100 * 1_000))
    for name in ("old", "new"):
        hits = [sum(read(section, (name, key)) for key in range(70)) for _ in range(8)]
        assert hits[-1] == 70, name


@pytest.mark.parametrize("is_content", [True, False])
def test_content_and_metadata_can_each_keep_half_of_the_budget(is_content: bool) -> None:
    cache = Cache(100 * 1_000)
    kept, scanned = Section(cache, is_content=is_content), Section(cache, is_content=not is_content)
    for key in range(100):
        read(kept, key)
    assert len(kept) == 100
    for key in range(1_000):
        read(scanned, key)
    assert (len(kept), len(scanned)) == (50, 50)


def test_sections_share_one_budget() -> None:
    cache = Cache(10 * 1_000)
    first, second = Section(cache), Section(cache)
    for key in range(10):
        read(first, key)
    for key in range(100):
        read(second, key)
    assert (len(first), len(second), cache.used_bytes) == (0, 10, 10 * 1_000)


def test_pinned_value_is_counted_once_and_is_not_evicted() -> None:
    cache = Cache(10 * 1_000)
    section = Section(cache)
    with section.pinned("large", 4_000), section.pinned("large", 4_000):
        assert cache.used_bytes == 4_000 + ENTRY_BYTES and "large" not in section
        section.put("large", "body", 4_000)
        for key in range(100):
            read(section, key)
        assert section.get("large") == "body"
        assert section.can_pin("large", 4_000) and not section.can_pin("another", 4_000)
    assert section.can_pin("another", 4_000)


def test_a_failed_load_returns_its_reservation() -> None:
    cache = Cache(10 * 1_000)
    section = Section(cache)
    with pytest.raises(OSError), section.pinned("large", 4_000):
        raise OSError
    assert (cache.used_bytes, len(section)) == (0, 0)


@pytest.mark.parametrize("seed", seeds(5, release=20))
def test_random_use_keeps_the_budget_and_returns_only_the_latest_values(seed: int) -> None:
    rng, cache = random.Random(seed), Cache(30_000)
    section, latest, pins = Section(cache), {}, {}
    for step in range(1_000):
        key, size_bytes = rng.randrange(40), rng.randrange(3_000)
        action = rng.choice(["get", "get", "put", "grow", "drop", "pin"])
        if action == "get":
            assert section.get(key) in (None, latest.get(key, (None,))[0])
        elif action == "pin" and key in pins:
            pins.pop(key).close()
        elif key in pins:
            assert (key in section) == (key in latest), "a pinned value is never evicted"
        elif action == "put":
            section.put(key, step, size_bytes)
            latest[key] = step, size_bytes
        elif action == "grow" and key in section:
            section.grow(key, 100)
            latest[key] = latest[key][0], latest[key][1] + 100
        elif action == "drop":
            section.drop(key)
        elif action == "pin" and key in section and section.can_pin(key, latest[key][1]):
            pins[key] = ExitStack()
            pins[key].enter_context(section.pinned(key, latest[key][1]))
        latest = {key: value for key, value in latest.items() if key in section}
        assert cache.used_bytes == sum(size + ENTRY_BYTES for _, size in latest.values()) <= cache.limit_bytes
