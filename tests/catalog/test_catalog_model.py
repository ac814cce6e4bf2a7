"""The catalog beside a model without indexes, across checkpoints and crashes."""

from functools import reduce
from operator import xor
from random import Random

import pytest
from msgspec.structs import replace

from dws.catalog import tenants
from dws.catalog.catalog import Catalog
from dws.catalog.consistency import check_catalog
from dws.catalog.entries import kept_key
from dws.catalog.listing import revisions_of
from dws.catalog.tables import MemoryRows, Tables
from dws.protocol.messages import Record
from dws.protocol.names import CONFIG_PREFIX, kind_of
from dws.tenancy.records import checksum_of
from tests.catalog.catalog_model import CatalogModel
from tests.catalog.random_decisions import BEGAN_AT, NAMES, RandomDecisions
from tests.support.seeds import seeds

SERVERS = (1, 2, 3)
FOLDERS = ("/", "b", "b-2", "plain")


class Pair:
    def __init__(self, rng: Random) -> None:
        self.rng, self.source, self.rows = rng, RandomDecisions(rng), MemoryRows()
        self.catalog, self.model = Catalog((), Tables(self.rows)), CatalogModel(SERVERS)
        self.decisions, self.records, self.unwritten = [], [], None
        for server in SERVERS:
            self.catalog.add_server(server)

    def decide(self) -> None:
        self.decisions.append(decision := self.source.next(self.catalog))
        self.records += decision.puts
        for server in self.rng.sample(SERVERS, 2):
            self.hold(server, decision.puts)
        assert self.catalog.apply(decision, SERVERS, 0.0) == self.model.apply(decision)

    def hold(self, server: int, records: list[Record]) -> None:
        added = self.catalog.inventories[server].hold_all(records, 0.0)
        assert added == self.model.hold(server, records)

    def report(self) -> None:
        server, records = self.rng.choice(SERVERS), self.rng.choices(self.records[-30:], k=3)
        if (draw := self.rng.random()) < 0.1:
            new = [it for it in records if (it.name, it.version) not in self.model.disks[server]]
            self.hold(server, [replace(it, digest=bytes(32)) for it in new])
        elif draw < 0.5:
            self.hold(server, records)
        elif draw < 0.95:
            copies = [(it.name, it.version) for it in records]
            released = self.catalog.inventories[server].release_all(copies)
            assert released == self.model.release(server, copies)
        else:
            self.catalog.forget(server)
            self.catalog.add_server(server)
            self.model.disks[server].clear()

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
        at = BEGAN_AT + self.source.now - self.rng.randrange(9)
        self._compare_replicas()
        self._compare_pages(at, after=self.rng.choice(["", *NAMES]))
        self._compare_history(at)

    def _compare_replicas(self) -> None:
        catalog, model = self.catalog, self.model
        records = {it.name: it for it in model.pages}
        records |= {kept_key(it.name, it.version): it for it in model.kept}
        assert set(catalog.pages) == set(records)
        for key, record in records.items():
            entry = catalog.pages[key]
            assert (entry.record(record.name), entry.holders) == (record, model.holders(record))
        assert {key: (it.pages, it.size_bytes) for key, it in catalog.groups.items()} == model.groups()
        for server, it in catalog.inventories.items():
            assert (list(it.sums), it.count, set(it.strays)) == model.inventory(server)

    def _compare_pages(self, at: float, after: str) -> None:
        catalog, model, totals = self.catalog, self.model, self.catalog.totals
        pages = model.pages
        assert (totals.pages, totals.size_bytes) == count_and_size(pages)
        assert (totals.kept_versions, totals.kept_bytes) == count_and_size(model.kept)
        files = [it for it in pages if kind_of(it.name).is_counted]
        assert (totals.files, totals.file_bytes) == count_and_size(files)
        shares = (checksum_of(it.name, it.version) for it in pages if it.name.startswith(CONFIG_PREFIX))
        assert (catalog.tenants.buckets, catalog.tenants.checksum) == (model.buckets, reduce(xor, shares, 0))
        assert set(catalog.expiries.due(at, 1_000)) == {it.name for it in pages if 0 < it.expires <= at}
        for prefix in ("", "/b", "/b/a/"):
            assert catalog.names_from(prefix, after, 3) == model.names_from(prefix, after, 3)

    def _compare_history(self, at: float) -> None:
        catalog, model = self.catalog, self.model
        for name in NAMES:
            assert catalog.revision_of(name) == model.revisions.get((name, model.current.get(name)))
            assert [it for it in revisions_of(catalog, name) if not it.is_current][::-1] == model.past(name)
        for folder in FOLDERS:
            counted, past = catalog.tenants.folders[folder], model.past_in(folder)
            assert counted.listed == sum(it.is_listed for it in past.values())
            if folder not in catalog.totals.recounts:
                assert counted.usage == model.usage_of(folder)
            dropped = {key for key, it in past.items() if 0 < it.dropped_at <= at}
            assert set(catalog.history.dropped_before(folder, at, 1_000)) == dropped


def count_and_size(records: list[Record]) -> tuple[int, int]:
    return len(records), sum(it.size for it in records)


@pytest.mark.parametrize("seed", seeds(3, release=40))
def test_the_catalog_equals_its_model(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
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
