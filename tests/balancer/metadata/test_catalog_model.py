"""The catalog beside the one in memory, which shares none of its indexes, across checkpoints and crashes."""

from random import Random

import pytest
from msgspec.structs import replace

from dws.balancer.metadata import tenants
from dws.balancer.metadata.catalog import Catalog
from dws.balancer.metadata.consistency import check_catalog
from dws.balancer.metadata.tables import MemoryRows, Tables
from dws.balancer.metadata.version_listing import revisions_of
from dws.compatibility.memory_catalog.catalog import Catalog as MemoryCatalog
from dws.protocol.messages import Record
from tests.balancer.metadata.random_decisions import BEGAN_AT, NAMES, RandomDecisions
from tests.support.seeds import seeds

SERVERS = (1, 2, 3)
FOLDERS = ("/", "b", "b-2", "plain")


class Pair:
    def __init__(self, rng: Random) -> None:
        self.rng, self.source, self.rows = rng, RandomDecisions(rng), MemoryRows()
        self.catalog, self.model = Catalog((), Tables(self.rows)), MemoryCatalog()
        self.decisions, self.records, self.unwritten = [], [], None
        for server in SERVERS:
            self.catalog.add_server(server)
            self.model.add_server(server)

    def decide(self) -> None:
        self.decisions.append(decision := self.source.next(self.catalog))
        self.records += decision.puts
        for server in self.rng.sample(SERVERS, 2):
            self.hold(server, decision.puts)
        assert self.catalog.apply(decision, SERVERS, 0.0) == self.model.apply(decision, SERVERS, 0.0)

    def hold(self, server: int, records: list[Record]) -> None:
        added = self.catalog.inventories[server].hold_all(records, 0.0)
        assert added == self.model.hold_all(server, records, 0.0)

    def report(self) -> None:
        server, records = self.rng.choice(SERVERS), self.rng.choices(self.records[-30:], k=3)
        if (draw := self.rng.random()) < 0.1:
            new = [it for it in records if not self.model.holds(server, it.name, it.version)]
            self.hold(server, [replace(it, digest=bytes(32)) for it in new])
        elif draw < 0.5:
            self.hold(server, records)
        elif draw < 0.95:
            copies = [(it.name, it.version) for it in records]
            released = self.catalog.inventories[server].release_all(copies)
            assert released == self.model.release_all(server, copies)
        else:
            self.catalog.forget(server)
            self.catalog.add_server(server)
            while not self.model.forget(server, 1_000):
                pass

    def advance_checkpoint(self) -> None:
        if self.unwritten is not None:
            self.rows.write(self.unwritten.changes)
            self.unwritten = None
        elif self.catalog.tables.is_frozen:
            self.catalog.tables.written()
        else:
            self.unwritten = self.catalog.checkpoint()

    def reopen(self) -> None:
        """Check what a crash would leave, and then restart after a last checkpoint."""
        crashed = Catalog((), Tables(self.rows))
        crashed.catch_up(self.decisions, SERVERS)
        check_catalog(crashed)
        assert list(crashed.entries()) == list(self.catalog.entries())
        while self.catalog.tables.is_frozen:
            self.advance_checkpoint()
        self.rows.write(self.catalog.checkpoint().changes)
        self.catalog = Catalog((), Tables(self.rows))

    def compare(self) -> None:
        catalog, model, totals = self.catalog, self.model, self.catalog.totals
        at, after = BEGAN_AT + self.source.now - self.rng.randrange(9), self.rng.choice(["", *NAMES])
        assert view_of(catalog, at, after) == view_of(model, at, after)
        assert (totals.pages, totals.size_bytes) == (model.page_count, model.bytes_visible)
        assert (totals.kept_versions, totals.kept_bytes) == (model.kept_versions, model.kept_bytes)
        assert (totals.files, totals.file_bytes) == (model.tenants.files, model.tenants.file_bytes)
        for name in NAMES:
            assert catalog.revision_of(name) == model.history.current.get(name)
            past = [it for it in revisions_of(catalog, name) if not it.is_current]
            assert past[::-1] == list(model.history.past.get(name, {}).values())
        for folder in FOLDERS:
            assert catalog.tenants.folders[folder].listed == model.history.listed[folder]
            if folder not in totals.recounts:
                assert catalog.tenants.folders[folder].usage == model.tenants.usage_of(folder)
            if model.history.dropped[folder]:
                dropped = [set(it.history.dropped_before(folder, at, 1_000)) for it in (catalog, model)]
                assert dropped[0] == dropped[1]


def view_of(catalog: Catalog | MemoryCatalog, at: float, after: str) -> dict[str, object]:
    return {
        "entries": {key: (entry.record(key), entry.holders) for key, entry in catalog.pages.items()},
        "groups": {key: (group.pages, group.size_bytes) for key, group in catalog.groups.items()},
        "disks": {number: (it.sums, it.count, set(it.strays)) for number, it in catalog.inventories.items()},
        "settings": (catalog.tenants.buckets, catalog.tenants.checksum),
        "expired": set(catalog.expiries.due(at, 1_000)),
        "listings": [catalog.names_from(prefix, after, 3) for prefix in ("", "/b", "/b/a/")],
    }


@pytest.mark.parametrize("seed", seeds(3, release=40))
def test_the_catalog_equals_the_one_in_memory(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tenants, "_RECOUNT_ROWS", 3)
    pair = Pair(rng := Random(seed))
    for _ in range(200):
        pair.decide()
        pair.report()
        if (draw := rng.random()) < 0.05:
            pair.reopen()
        elif draw < 0.4:
            pair.advance_checkpoint()
        pair.catalog.tidy()
        pair.compare()
    check_catalog(pair.catalog)
