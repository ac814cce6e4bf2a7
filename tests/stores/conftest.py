"""The page store of a test. Tests of other stores have fixtures of these names of their own."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from dws.stores.interface import Remember
from dws.stores.pages.page_store import LmdbPageStore
from tests.stores.pages import CLUSTER, EPOCH, QUOTA, Opener


@pytest.fixture
def opener(tmp_path: Path) -> Iterator[Opener]:
    """Opens the test's store, having closed it if it is open; told a start, unless `told` is false."""
    opened: list[LmdbPageStore] = []

    def open_store(*, told: bool = True, **options: Any) -> LmdbPageStore:
        while opened:
            opened.pop().close()
        store = LmdbPageStore(tmp_path / "store", **({"quota_bytes": QUOTA} | options))
        opened.append(store)
        if told:
            store.commit([Remember(CLUSTER, EPOCH, 5, 0)])
        return store

    yield open_store
    while opened:
        opened.pop().close()


@pytest.fixture
def store(opener: Opener) -> LmdbPageStore:
    return opener()
