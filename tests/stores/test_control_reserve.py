"""A full page store still accepts a bounded amount of control records."""

import os

import pytest

from dws.protocol.limits import KIB
from dws.stores.pages import control_reserve
from dws.stores.pages.page_store import LmdbPageStore
from tests.stores.disk_space import DiskSpace
from tests.stores.pages import Opener, blob, codes, storing

STATE, KEY = "/shop/_dws-releases/state", "/_dws/config/keys/key"


def stored(store: LmdbPageStore, *names: str) -> list[str]:
    return codes(store.commit([storing(store, blob(name, i, 10)) for i, name in enumerate(names, 1)]))


def test_writers_get_only_half_of_the_reserve(opener: Opener, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(control_reserve, "RESERVE_BYTES", 10 * KIB)
    store, root = opener(quota_bytes=0), "/_dws/config/root"
    assert stored(store, "/a", STATE, STATE, root, root, KEY) == ["full", "", "full", "", "full", ""]


def test_reserve_file_shrinks_on_a_full_file_system_and_grows_again(store: LmdbPageStore) -> None:
    stored(store, "/a")
    file = store.path / "reserve"
    whole = file.stat().st_size
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "statvfs", lambda _: DiskSpace(0))
        assert stored(store, "/b") == ["full"] and file.stat().st_size == whole
        assert stored(store, KEY) == [""] and file.stat().st_size < whole
    assert stored(store, "/b") == [""] and file.stat().st_size == whole
