"""A full page store still accepts a bounded amount of control records."""

import pytest

from dws.protocol.limits import KIB
from dws.stores.pages import control_reserve
from dws.stores.pages.page_store import LmdbPageStore
from tests.stores.pages.samples import Opener, blob, codes, storing

STATE, KEY = "/shop/_dws-releases/state", "/_dws/config/keys/key"


def stored(store: LmdbPageStore, *names: str) -> list[str]:
    return codes(store.commit([storing(store, blob(name, i, 10)) for i, name in enumerate(names, 1)]))


def test_writers_get_only_half_of_the_reserve(opener: Opener, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(control_reserve, "RESERVE_BYTES", 10 * KIB)
    store, root = opener(quota_bytes=0), "/_dws/config/root"
    assert stored(store, "/a", STATE, STATE, root, root, KEY) == ["full", "", "full", "", "full", ""]
