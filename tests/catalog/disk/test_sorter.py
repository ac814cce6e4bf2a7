"""Sorting more rows than fit in memory."""

import tracemalloc
from contextlib import closing
from random import Random

import pytest

from dws.catalog.disk import building
from dws.catalog.disk.building import DiskSorter


@pytest.mark.parametrize("count", [0, 1, 150, 2_000])
def test_rows_are_sorted_with_any_number_of_merges(tmp_path, monkeypatch, count):
    monkeypatch.setattr(building, "_RUN_BYTES", 10_000)
    monkeypatch.setattr(building, "_RUNS_MAX", 3)
    rng = Random(count)
    rows = [(rng.randbytes(1), rng.randbytes(rng.randrange(2))) for _ in range(count)]
    with closing(DiskSorter(tmp_path)) as sorting:
        sorting.extend(rows)
        assert list(sorting) == list(sorting) == sorted(rows)
        assert sorting.count == count and not list(tmp_path.iterdir())


def test_sorting_keeps_only_a_small_part_of_the_rows_in_memory(tmp_path, monkeypatch):
    monkeypatch.setattr(building, "_RUN_BYTES", 100_000)
    monkeypatch.setattr(building, "_RUNS_MAX", 8)
    rng = Random(1)
    tracemalloc.start()
    try:
        with closing(DiskSorter(tmp_path)) as sorting:
            sorting.extend((rng.randbytes(1_000), b"") for _ in range(10_000))
            assert sum(1 for _ in sorting) == 10_000
        assert tracemalloc.get_traced_memory()[1] < 2_000_000
    finally:
        tracemalloc.stop()
