"""The collections in temporary files behave like those in memory, also when the disk fails them."""

import errno
import io
from operator import itemgetter
from random import Random

import pytest

from dws.runtime import spill
from dws.runtime.spill import Sorter, SpilledList, SpilledMap, difference

PAIRS = list[tuple[str, int]]


@pytest.fixture(autouse=True)
def small_buffers(monkeypatch):
    sizes = {"_BUFFER_BYTES": 50, "_BLOCK_ITEMS": 4, "_RUN_ITEMS": 8, "_RUN_BLOCK_ITEMS": 3}
    for name, size in (*sizes.items(), ("_MERGED_RUNS", 3)):
        monkeypatch.setattr(spill, name, size)
    spill._warn_once.cache_clear()


@pytest.mark.parametrize("count", [0, 1, 7, 8, 9, 24, 500])
def test_spilled_collections_equal_their_models(seed, count):
    random, keys = Random(seed), [f"/é{it}" for it in range(200)]
    pairs = [(random.choice(keys), it) for it in range(count)]
    stored, model = SpilledList(PAIRS, 4).extend(pairs), dict(pairs)
    assert list(zip(stored, stored, strict=True)) == [(it, it) for it in pairs]
    assert len(stored) == count and stored.packed_bytes <= 50
    for limit in (None, 2, 30):
        assert list(Sorter(PAIRS, itemgetter(0), pairs, limit)) == sorted(pairs, key=itemgetter(0))[:limit]
    mapping = SpilledMap(PAIRS, pairs)
    assert list(mapping) == sorted(model)
    assert list(map(mapping.get, keys)) == list(map(model.get, keys))
    assert list(difference((key for key, _ in pairs), keys[::2])) == sorted(model.keys() - keys[::2])


@pytest.mark.parametrize("fault", ["little space", "short write", "error"])
def test_list_stays_whole_when_the_disk_fills_up(monkeypatch, caplog, fault):
    class SmallFile(io.BytesIO):
        def write(self, data):
            if fault == "error" and self.tell() > 100:
                raise OSError(errno.ENOSPC, "No space left on device")
            return super().write(data[: 300 - self.tell()])

    if fault == "little space":
        monkeypatch.setattr(spill, "usable_bytes", lambda directory: 1_000_000)
    else:
        monkeypatch.setattr("tempfile.TemporaryFile", lambda **options: SmallFile())
    for _ in range(2):
        assert list(SpilledList(list[int], 4).extend(range(999))) == list(range(999))
    assert caplog.text.count("set TMPDIR") == 1


def test_sort_in_a_given_directory_leaves_no_files_and_reports_disk_errors(tmp_path):
    sorter = Sorter(list[int], int, range(999, 0, -1), directory=tmp_path)
    assert list(sorter) == list(range(1, 1000)) and sorter.count == 999
    assert not list(tmp_path.iterdir())
    with pytest.raises(FileNotFoundError):
        Sorter(list[int], int, range(999), directory=tmp_path / "missing")


def test_adding_items_to_a_sort_merges_no_runs():
    compared = []
    Sorter(list[int], lambda it: compared.append(it) or it, range(800))
    assert compared == list(range(800))
