"""Which of several balancers' catalogs goes on, and what becomes of the others."""

import os
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from dws.catalog.disk.catalog_store import LmdbCatalogStore
from dws.catalog.disk.shared_catalog_store import SharedLmdbCatalogStore
from dws.runtime.isolation import ChildCrashed
from dws.stores.interface import LogEntry, LogStep, Position
from dws.supervisor.balancer_catalogs import adopt_newest, last_ran_alone, retire_other_catalogs


def start(directory: Path, times: int = 1) -> int:
    """Begins as many epochs; the last one."""
    for _ in range(times):
        with closing(LmdbCatalogStore(directory)) as store:
            epoch = store.head.epoch
    return epoch


def test_first_balancer_adopts_the_newest_catalog(tmp_path: Path) -> None:
    assert adopt_newest(tmp_path) == "", "there is none yet"
    assert start(tmp_path / "balancer") == 1
    assert adopt_newest(tmp_path) == "", "there is no other"
    start(tmp_path / "balancer-2", 2)
    start(tmp_path / "balancer-3", 5)
    assert adopt_newest(tmp_path) == "balancer-3"
    assert adopt_newest(tmp_path) == "", "both are as new"
    assert start(tmp_path / "balancer") == 6
    assert sorted(path.name for path in (tmp_path / "balancer-3").iterdir()) == sorted(
        path.name for path in (tmp_path / "balancer-2").iterdir()
    ), "no copy is left there"


def test_first_balancer_without_a_catalog_adopts_a_peer_catalog(tmp_path: Path) -> None:
    start(tmp_path / "balancer-2", 3)
    assert adopt_newest(tmp_path) == "balancer-2"
    assert start(tmp_path / "balancer") == 4


def test_last_ran_alone_is_true_only_for_a_standalone_catalog(tmp_path: Path) -> None:
    assert not last_ran_alone(tmp_path), "there is none yet"
    with closing(SharedLmdbCatalogStore(tmp_path / "balancer")) as store:
        store.take_in([LogStep(Position(b"log", 1, b"digest"), LogEntry(b"", b"c" * 16, 1, 1, []))])
    assert not last_ran_alone(tmp_path)
    with closing(LmdbCatalogStore(tmp_path / "balancer", leaves_peers=True)):
        pass
    assert last_ran_alone(tmp_path)


def test_retiring_catalogs_resets_all_balancers_except_the_first(tmp_path: Path) -> None:
    for name in ("balancer", "balancer-2", "balancer-10"):
        start(tmp_path / name, 3)
    for _ in range(2):
        retire_other_catalogs(tmp_path)
    assert [start(tmp_path / name) for name in ("balancer", "balancer-2", "balancer-10")] == [4, 1, 1]
    retire_other_catalogs(tmp_path)


def test_read_error_does_not_make_an_older_catalog_the_newest(tmp_path: Path, monkeypatch) -> None:
    start(tmp_path / "balancer", 2)
    start(tmp_path / "balancer-2")
    child = Mock(**{"call.side_effect": ChildCrashed("its reader crashed with SIGBUS")})
    monkeypatch.setattr("dws.supervisor.balancer_catalogs.IsolatedProcess", lambda: child)
    with pytest.raises(ChildCrashed):
        last_ran_alone(tmp_path)
    os.truncate(tmp_path / "balancer/catalog.mdb", 8192)
    assert not last_ran_alone(tmp_path)
