"""The check of the local paths to which `dws get` would write."""

import sys
import tracemalloc
from itertools import product
from random import Random

from dws.cli import trees
from dws.runtime import spill


def test_a_page_is_unfit_if_an_earlier_page_has_its_path_or_another_needs_a_folder_there(tmp_path, seed):
    random = Random(seed)
    for _ in range(50):
        # A dot sorts before a slash, and a digit after it.
        paths = ["/".join(random.choices(["a", "a.", "a0"], k=random.randint(1, 3))) for _ in range(8)]
        targets = [(f"/{number}", path) for number, path in enumerate(paths)]
        assert trees.unfit_targets(targets.copy, tmp_path, skip_unfit=True) == {
            targets[number]
            for number, path in enumerate(paths)
            if path in paths[:number] or any(other.startswith(f"{path}/") for other in paths)
        }


def test_the_check_does_not_keep_every_folder_in_memory(tmp_path, monkeypatch):
    monkeypatch.setattr(trees, "_CACHED_FOLDERS_MAX", 50)
    monkeypatch.setattr(spill, "_RUN_ITEMS", 100)
    monkeypatch.setattr(spill, "_RUN_BLOCK_ITEMS", 5)
    # pathlib interns each segment, and a growing table of interned strings would count as memory.
    segments = [sys.intern(letter * 200) for letter in "abcdefg"]

    def targets():
        return (("/page", "/".join((*folder, "file"))) for folder in product(segments, repeat=4))

    tracemalloc.start()
    try:
        assert not trees.unfit_targets(targets, tmp_path, skip_unfit=False)
        assert tracemalloc.get_traced_memory()[1] < 2_000_000
    finally:
        tracemalloc.stop()
