"""Reading a source whose answers contradict each other."""

from contextlib import closing, contextmanager
from copy import copy
from itertools import cycle

import pytest

from dws.backup.stores.interface import StoreError
from dws.importing.source import Source
from dws.importing.source_documents import ListingPage, SourceVersion, Unreadable
from dws.importing.source_listing import Api, SourceListing
from tests.backup.s3_proxy import QUICK
from tests.importing.provider_store import B2, R2, Store


@contextmanager
def opened(store):
    with store.running() as server, closing(Source(server.access, QUICK)) as source:
        yield source.bucket(store.name)


def ids_in(listing):
    keys = listing.keys()
    return [(it.key, it.version_id) for key in keys for it in key.versions]


@pytest.mark.parametrize(("kind", "parameter"), [(Store, "versions"), (B2, "versions"), (R2, "list-type")])
def test_key_that_one_listing_skips_arrives_with_its_versions(kind, parameter):
    class Skipping(kind):
        def listing(self, request, query):
            shown = copy(self)
            if parameter in query and not query.get("prefix"):
                shown.versions = [it for it in self.versions if it.key != "c"]
            return kind.listing(shown, request, query)

    store = Skipping("media")
    for key in "abccde":
        store.put(key, b"1")
    with opened(store) as bucket:
        assert ids_in(bucket) == [(it.key, it.id) for it in store.versions]


@pytest.mark.parametrize("page_keys", [1, 2, 3])
def test_deleted_keys_are_found_in_a_store_that_walks_directories_like_seaweedfs(page_keys):
    keys = ["a", "a-1", "a-2/x", "a-2/y", "a-2/z", "a.b", "a/1", "a/2", "a/2-1", "a/2-2", "a/3", "b"]
    paths = sorted((f"{it}.versions" for it in keys), key=lambda it: it.split("/"))

    def read_page(api, query):
        prefix, names = query.get("prefix", ""), {}
        for path in (it for it in paths if it.startswith(prefix) and api is Api.VERSIONS):
            end = path.find("/", len(prefix)) + 1 if "delimiter" in query else 0
            names[path[:end] or path.removesuffix(".versions")] = None
        found = sorted([it for it in names if it > query.get("key-marker", "")][: page_keys + 1])
        page = found[:page_keys]
        markers = [SourceVersion(it, "0" * 32, 0.0, is_delete_marker=True) for it in page if it in keys]
        following = {"key-marker": page[-1]} if page != found else {}
        return ListingPage(markers, following, tuple(it for it in page if it not in keys))

    assert [key for key, _ in ids_in(SourceListing("media", read_page, lambda: True))] == keys


def test_listing_that_runs_in_a_circle_is_an_error():
    pages = cycle(ListingPage([], {"key-marker": it}) for it in "abc")
    with pytest.raises(StoreError, match="repeats a page"):
        ids_in(SourceListing("media", lambda *_: next(pages), lambda: False))


def test_unchanged_object_is_read_although_no_listing_has_its_etag():
    store = Store("media")
    dates = {"last-modified": "Thu, 01 Jan 2026 00:00:00 GMT", "date": "Fri, 02 Jan 2026 00:00:00 GMT"}
    store.put("a", b"1", dates | {"etag": '"other-2"'})
    with opened(store) as bucket, bucket.open(next(bucket.keys()).versions[0]) as content:
        assert content.read() == b"1"


@pytest.mark.parametrize("new_tag", ["new", ""])
@pytest.mark.parametrize("method", ["open", "details"])
def test_object_does_not_get_the_tags_of_its_replacement(method, new_tag):
    class Busy(Store):
        def object(self, request, key, query):
            if "tagging" in query:
                self.put(key, b"same", {"x-amz-meta-upload": "2"}, new_tag)
            return super().object(request, key, query)

    store = Busy("media")
    store.put("a", b"same", {"x-amz-meta-upload": "1"}, "old")
    with opened(store) as bucket, pytest.raises(Unreadable, match="changed"):
        getattr(bucket, method)(next(bucket.keys()).versions[0])
