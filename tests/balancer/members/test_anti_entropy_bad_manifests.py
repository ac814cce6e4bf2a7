"""A server's manifest that is nonsense: what the balancer's picture makes of it."""

from typing import Any

import pytest

from dws.balancer.core.events import Ask
from dws.balancer.members.anti_entropy import AntiEntropy
from dws.balancer.members.server import Server
from dws.catalog.catalog import Catalog
from dws.catalog.consistency import check_catalog
from dws.protocol.config import Config
from dws.protocol.limits import MANIFEST_BUCKETS
from dws.protocol.messages import Manifest, ManifestPage, Sums, SumsAre
from tests.balancer.desk import record

PAGES = ("/a", "/b", "/large")


class TestManifests:
    def begin(self) -> tuple[Catalog, AntiEntropy, Ask]:
        catalog = Catalog([record(name, 1) for name in PAGES])
        sync = AntiEntropy(catalog, Config())
        catalog.add_server(1)
        sync.add_server(1)
        for name in PAGES:
            catalog.inventories[1].hold_all([record(name, 1)], 0.0)
        (ask,) = sync.begin(Server(1, bytes(16), "web-1", incarnation=5))
        return catalog, sync, ask

    def sums(self, sync: AntiEntropy, ask: Ask, *sums: int) -> list[Any]:
        """What is asked next: the first pages of the first buckets that differ."""
        answer = SumsAre(3, [*sums, *[1] * (MANIFEST_BUCKETS - len(sums))])
        following = sync.sums(1, ask.tag.comparison, answer)
        assert all(isinstance(each, Ask) for each in following)
        return list(following)

    def held(self, catalog: Catalog) -> set[str]:
        return {name for name in PAGES if catalog.inventories[1].holds(name, 1)}

    def test_responses_to_other_requests_are_ignored(self) -> None:
        catalog, sync, ask = self.begin()
        assert sync.page(1, ask.tag.comparison, ManifestPage(0, [], b""), 0.0) == ([], "")
        assert sync.sums(1, ask.tag.comparison - 1, SumsAre(3, [0] * MANIFEST_BUCKETS)) == []
        ask, *_ = self.sums(sync, ask)
        for bucket in (1, 255):
            assert sync.page(1, ask.tag.comparison, ManifestPage(bucket, [], b""), 0.0) == ([], "")
        assert sync.page(1, ask.tag.comparison + 1, ManifestPage(0, [], b""), 0.0) == ([], "")
        assert (self.held(catalog), sync.is_live(1)) == (set(PAGES), False)
        sync.check()
        check_catalog(catalog)

    def test_records_of_another_bucket_are_ignored_and_reported(self) -> None:
        catalog, sync, ask = self.begin()
        ask, *ahead = self.sums(sync, ask)
        strange = [record(name, 7) for name in ("/a", "no name", "/b")]
        (following,), misplaced = sync.page(1, ask.tag.comparison, ManifestPage(0, strange, b""), 0.0)
        assert misplaced == "/b in bucket 0"
        assert following.message.bucket == 1 + len(ahead)
        assert not any(catalog.inventories[1].holds(each.name, 7) for each in strange)
        check_catalog(catalog)

    @pytest.mark.parametrize("after", [b"\1", b"\0", b"\1" * 24])
    def test_cursor_that_does_not_advance_restarts_the_comparison(self, after: bytes) -> None:
        catalog, sync, ask = self.begin()
        ask, *_ = self.sums(sync, ask)
        (ask,), _ = sync.page(1, ask.tag.comparison, ManifestPage(0, [], b"\1" * 24), 0.0)
        assert sync.page(1, ask.tag.comparison, ManifestPage(0, [], after), 0.0) == ([], "")
        assert self.held(catalog) == set(PAGES)
        # After a pause it begins anew.
        (again,) = sync.retry(Server(1, bytes(16), "web-1", incarnation=5), 1.0)
        assert again.message == Sums(5)

    def test_empty_manifest_releases_copies_but_keeps_catalog_pages(self) -> None:
        catalog, sync, ask = self.begin()
        asks = self.sums(sync, ask)
        while not sync.is_live(1):
            ask = asks.pop(0)
            assert isinstance(ask.message, Manifest)
            asks += sync.page(1, ask.tag.comparison, ManifestPage(ask.message.bucket, [], b""), 0.0)[0]
        assert (self.held(catalog), len(catalog.pages)) == (set(), len(PAGES))
        check_catalog(catalog)
