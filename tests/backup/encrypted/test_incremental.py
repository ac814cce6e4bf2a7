"""A backup compares its entries with the previous manifest, whatever the order of either."""

from contextlib import nullcontext
from random import Random

import pytest
from msgspec.structs import replace

from dws.backup import baseline
from dws.backup.archive import writable
from dws.backup.encrypted import lists
from dws.backup.encrypted.reader import reading
from dws.backup.encrypted.writer import writing
from dws.errors import IntegrityError
from dws.primitives.grouping import grouped
from tests.backup.memory_store import KEY, MemoryStore, Warnings, back_up, entry_of, restored

BATCH = 20


@pytest.fixture(autouse=True)
def small_window(monkeypatch):
    monkeypatch.setattr(lists, "_SEGMENT_LINES", BATCH)


def numbered(count):
    return {f"/shop/{it:04}": b"%d" % it for it in range(count)}


def save(opened, pages):
    """Back up pages in their given order and in batches, as the saver does. Return the closed writer."""

    def entries():
        for batch in grouped(pages.items(), BATCH):
            for name, data in batch:
                if not writer.has(entry_of(name, data).digest):
                    writer.add(data)
            yield from (entry_of(*page) for page in batch)

    with opened as writer:
        writer.prepare(Warnings(), verify=False)
        writer.finish(*writer.write_manifest("00", entries()))
    return writer


def test_unchanged_pages_need_no_query_even_after_a_part_that_is_out_of_order():
    store, pages, statements = MemoryStore(), numbered(2000), []
    items = list(pages.items())
    save(writing(store, KEY.write_key()), dict(items[:500] + items[1000:] + items[500:1000]))
    pages |= {name: name.encode() for name in list(pages)[::200]}
    with writing(store, KEY.write_key()) as writer:
        writer._previous._database.set_trace_callback(statements.append)
        save(nullcontext(writer), pages)
    assert sum(it.startswith("SELECT") for it in statements) < len(pages) / 4
    assert sorted(it.lines for it in writer._lists.lists.values()) == [10, 2000]
    assert restored(store) == pages


@pytest.mark.parametrize("hashed", [hash, len], ids=["distinct hashes", "colliding hashes"])
def test_shuffled_renamed_and_copied_pages_are_stored_and_counted_once(monkeypatch, seed, hashed):
    monkeypatch.setattr(lists, "hash", hashed, raising=False)
    random, store, pages = Random(seed), MemoryStore(), numbered(100)
    back_up(store, pages)
    for day in range(3):
        pages |= {f"/{day}{name}": pages[name] for name in random.sample(list(pages), 10)}
        pages = dict(random.sample(list(pages.items()), len(pages) - 15))
        assert save(writing(store, KEY.write_key()), pages).new_bytes == 0
        assert list(restored(store).items()) == list(pages.items())
        with reading(store, KEY) as reader:
            [pack] = reader._snapshot(reader.chosen()).packs.values()
        assert pack.used_bytes == sum(map(len, set(pages.values())))


def test_changed_metadata_of_the_same_version_is_saved():
    back_up(store := MemoryStore(), pages := numbered(100))
    entries = [entry_of(*page) for page in pages.items()]
    entries[50] = replace(entries[50], expires=5)
    with writing(store, KEY.write_key()) as writer:
        writer.prepare(Warnings(), verify=False)
        writer.write_manifest("00", iter(entries[:80]))  # the next draft replaces this one
        name = writer.finish(*writer.write_manifest("00", iter(entries)))
        assert list(writer.entries(name)) == entries


@pytest.mark.parametrize("is_plain", [False, True])
@pytest.mark.parametrize(("kept", "order"), [(39, 1), (20, 1), (20, -1), (19, 1), (19, -1)])
def test_loss_of_over_half_of_the_pages_is_found_in_any_order(monkeypatch, tmp_path, is_plain, kept, order):
    store, pages = MemoryStore(), dict.fromkeys(numbered(40), b"")
    config = {f"/_dws/config/{it:02}": b"" for it in range(40)}

    def opened():
        return writable(tmp_path) if is_plain else writing(store, KEY.write_key())

    save(opened(), config | pages)
    save(opened(), config | dict(list(pages.items())[:kept][::order]))
    if kept == 39:
        monkeypatch.delattr(baseline, "count_lost")  # a small change needs no exact count
    with opened() as archive:
        assert bool(baseline.describe_loss(archive, *archive.backups())) == (kept < 20)


def test_a_damaged_list_fails_the_comparison_and_only_its_pages_are_saved_again(monkeypatch):
    monkeypatch.setattr(lists, "_LIST_BYTES", 20_000)
    store, pages = MemoryStore(), numbered(300)
    names = [back_up(store, pages).chosen() for _ in range(2)]
    with reading(store, KEY) as reader:
        del store.objects[reader._snapshot(names[1]).runs[1].list_name]
        with pytest.raises(IntegrityError, match="is missing"):
            baseline.describe_loss(reader, *names)
    assert 0 < back_up(store, pages).new_bytes < sum(map(len, pages.values())) / 2
    assert restored(store) == pages
