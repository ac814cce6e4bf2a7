"""A gateway's lookups in real catalog files."""

from contextlib import closing
from math import inf
from random import Random
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dws.catalog.disk.copy_store import CopyStore
from dws.catalog.disk.freshness import confirm
from dws.client.lease import Lease
from dws.protocol.messages import Located, Mark
from dws.runtime.files.store_directory import CATALOG_NAME
from dws.stores.interface import LogEntry
from dws.web.base import host_catalog
from tests.catalog.disk.decisions import decision, record
from tests.support.waiting import until

MARK = Mark(5, 1, 0)
NAMES = [f"/b/{number}" + "x" * (600 if number % 50 == 0 else 0) for number in range(200)]


@pytest.fixture
def copy(tmp_path):
    with closing(CopyStore(tmp_path)) as store:
        entry = LogEntry(
            previous=b"", cluster=bytes(16), epoch=1, nonce=MARK.start,
            decisions=[decision(1, list(map(record, NAMES)))],
        )  # fmt: skip
        store.follow([entry], None)
        confirm(tmp_path)
        yield store


@pytest.fixture
def catalog(copy, monkeypatch):
    # A gateway that has no state of the catalog does not wait for the regular refresh.
    monkeypatch.setattr(host_catalog, "_REFRESH_EVERY_S", 1e9)
    monkeypatch.setattr(host_catalog, "_RETRY_S", -1.0)
    link, lease = Mock(), Lease(bytes(16))
    lease.heard, lease.until = MARK, inf
    link.lease.state, link.calls.directory.servers = lease, {1: None}
    directory = SimpleNamespace(balancer=copy.path / "none", catalog_copy=copy.path)
    with closing(host_catalog.HostCatalog(directory, link)) as catalog:
        catalog.learn(Located(1, 1, None, [None], [], shown=MARK))
        copy.follow([], None)
        until(lambda: catalog.locate((NAMES[0],), False), "the idle copy to answer")
        yield catalog


def test_page_without_saved_locations_is_found_for_a_site_only_if_this_host_stores_it(catalog):
    assert catalog.locate((NAMES[1],), False).pages[NAMES[1]].holders == [1]
    assert catalog.locate((NAMES[1],), True).version(NAMES[1]) == 1
    catalog._link.segments.read.return_value = None
    assert catalog.locate((NAMES[1],), True) is None
    assert catalog.locate(("/b/missing",), True).pages == {}


def test_damaged_catalog_gives_the_right_answer_or_none(copy, catalog, seed):
    rng, file, refused = Random(seed), copy.path / CATALOG_NAME, 0
    used = file.read_bytes()[: 4096 * (copy.file.environment.info()["last_pgno"] + 1)]
    with file.open("r+b", buffering=0) as writer:
        for _ in range(60):
            data = bytearray(used)
            for _ in range(2):
                at, size = rng.randrange(0, len(data), 4096), rng.choice([8, 512])
                at += rng.randrange(rng.choice([40, 4096 - size]))
                data[at : at + size] = rng.choice([rng.randbytes(size), bytes(size)])
            writer.seek(0)
            writer.write(data)
            catalog._drop()
            catalog._file._snapshots.clear()
            for name in [*rng.sample(NAMES, 5), "/b/5-missing"]:
                if (lookup := catalog.locate((name,), False)) is None:
                    refused += 1
                else:
                    assert [it.record for it in lookup.pages.values()] == [record(name)] * (name in NAMES)
        writer.seek(0)
        writer.write(used)
    assert refused
