"""The store and the clock of a test. Tests of other stores than the page store override `opener`."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from dws.stores.interface import Remember
from dws.stores.pages.page_store import LmdbPageStore
from tests.catalog.disk.decisions import Clock
from tests.stores.interruptions import reopening
from tests.stores.pages.samples import CLUSTER, EPOCH, QUOTA, Opener


@pytest.fixture
def opener(tmp_path: Path) -> Iterator[Opener]:
    """Opens the test's store, having closed it if it is open; told a start, unless `told` is false."""

    def open_store(*, told: bool = True, **options: Any) -> LmdbPageStore:
        store = LmdbPageStore(tmp_path / "store", **({"quota_bytes": QUOTA} | options))
        if told:
            store.commit([Remember(CLUSTER, EPOCH, 5, 0)])
        return store

    with reopening(open_store) as reopen:
        yield reopen


@pytest.fixture
def store(opener: Opener) -> LmdbPageStore:
    return opener()


@pytest.fixture
def clock() -> Clock:
    return Clock()
