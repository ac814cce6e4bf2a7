"""The page store on LMDB: opening it. What it stores and refuses is in test_page_store_contract.py."""

import os
import re
from pathlib import Path

import pytest

from dws.errors import Refused
from dws.stores.pages import page_store
from dws.stores.pages.page_store import LmdbPageStore
from tests.stores.pages.samples import (
    QUOTA,
    Opener,
)


def test_the_server_id_and_half_of_the_incarnation_are_random(opener: Opener) -> None:
    identity = opener(told=False, random_bytes=lambda count: b"\x11" * count).identity
    assert (identity.server, identity.incarnation) == (b"\x11" * 16, 1 << 32 | 0x11111111)


def test_second_open_is_refused_with_the_pid_of_the_lock_holder(store: LmdbPageStore) -> None:
    with pytest.raises(Refused, match=re.escape(str(store.path)) + f".*process {os.getpid()}$"):
        LmdbPageStore(store.path, quota_bytes=QUOTA)
    store.close()
    LmdbPageStore(store.path, quota_bytes=QUOTA).close()


def test_invalid_store_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / page_store.STORE_NAME).write_bytes(b"not a store" * 1000)
    with pytest.raises(Refused, match="is not a valid dws store"):
        LmdbPageStore(tmp_path, quota_bytes=QUOTA)
