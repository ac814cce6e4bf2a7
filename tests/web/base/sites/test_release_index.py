"""The filter of a release's file names may err only by admitting a name."""

import asyncio
from unittest.mock import Mock

from hypothesis import example, given
from hypothesis import strategies as st

from dws.client.lookup import Lookup
from dws.primitives.cache import Cache
from dws.protocol.releases import File, Release, blob_name, pack_manifest
from dws.protocol.urls import candidates, name_of
from dws.web.base.sites import site_files
from dws.web.base.sites.site_files import ReleaseIndex, SiteFiles


@given(st.lists(st.sampled_from(["a", "B", "/", ".html", "index", "Σ", "é"]), max_size=6).map("".join))
@example("aΣ")
def test_a_url_is_admitted_for_every_file_that_could_answer_it(text):
    url = f"/site/{text}"
    for name in (*candidates(url), *candidates(f"{url}/"), f"{url.rstrip('/')}.html"):
        for spelling in (name, name.lower()):
            index = ReleaseIndex("/site", 1)
            index.add([spelling.removeprefix("/site")])
            assert index.may_have(name_of(url)), spelling


def test_the_index_of_a_large_release_is_small_and_rejects_other_names():
    index = ReleaseIndex("/site", 60_000)
    index.add(f"/docs/{number}.html" for number in range(60_000))
    assert index.may_have("/site/docs/59999") and not index.may_have("/site/docs/60000")
    assert 8 * 60_000 < index.size_bytes < 2_000_000


def test_the_special_files_above_a_name_are_listed_nearest_first():
    index = ReleaseIndex("/site", 4)
    index.add(["/_headers", "/a/404.html", "/a/b/netlify.toml", "/c/_headers"])
    assert index.special_files("/site/a/b/c/d") == ["/site/a/b/netlify.toml", "/site/a/404.html"]
    assert index.special_files("/site/ab") == []


def test_a_name_that_the_index_rejects_loads_no_part_of_a_large_file_list(monkeypatch):
    monkeypatch.setattr(site_files, "_KEPT_FILES_MAX", 0)
    manifest, blobs = pack_manifest({"/app.js": File(bytes(32), 1)})
    release, loaded = Release(1, manifest, "", 0.0, files=1), []
    digests = {blob_name("/site", digest): digest for digest in blobs}

    async def locate(name, beside):
        page = Mock(digest=digests[name], size=1, holders=[])
        return Lookup((name,), {name: page}, None)

    async def read(page):
        loaded.append(page.digest)
        return blobs[page.digest]

    async def story():
        files = SiteFiles(Cache(1 << 20), None, Mock(locate=locate), read)
        await files.index("/site", release)
        loaded.clear()
        assert await files.blob_of("/site", release, "/site/app.js.br") is None and not loaded
        assert await files.blob_of("/site", release, "/site/app.js") == blob_name("/site", bytes(32))
        assert loaded

    asyncio.run(story())
