"""The thread that loads the data of manifests and copies before the event loop answers them."""

from contextlib import closing
from pathlib import Path

import pytest
import zmq

from dws.nodes.read_ahead import ReadAhead
from dws.protocol.messages import Fetch, Manifest
from dws.stores.checked_files import evict_from_cache
from dws.stores.pages.disk_reads import read_from_disks
from dws.stores.pages.page_store import LmdbPageStore
from dws.webserver.events import PeerAsked
from tests.stores.pages.samples import INLINE, QUOTA, blob, storing

PAGES = [(f"/{number}", 1) for number in range(500)]


def test_event_loop_needs_no_disk_read_after_the_read_ahead(tmp_path: Path) -> None:
    with closing(LmdbPageStore(tmp_path, quota_bytes=QUOTA)) as store:
        blobs = [blob(name, version, INLINE if name == "/7" else 300) for name, version in PAGES]
        store.commit([storing(store, *blobs)])
    for file in (tmp_path / "store.mdb", *tmp_path.glob("segments/*")):
        evict_from_cache(file)
    with (
        closing(LmdbPageStore(tmp_path, quota_bytes=QUOTA)) as store,
        zmq.Context() as context,
        closing(ReadAhead(context, store, lambda socket: None)) as ahead,
    ):
        assert not ahead.offer(PeerAsked(b"", 1, Fetch(PAGES), memoryview(b""))), "visitors do not queue"
        for message in (Manifest(1, 1, b"", 2000), Fetch([("/missing", 1), *PAGES], for_copy=True)):
            request = PeerAsked(b"", 1, message, memoryview(b""))
            assert ahead.offer(request)
            assert ahead.socket.poll(30_000)
            assert ahead.results() == [(request, None)]
        before = read_from_disks()
        assert len(store.manifest(1, b"", 2000)[0]) == len(PAGES)
        assert all(store.get_each(PAGES))
        assert read_from_disks() == before
        if read_from_disks(ahead.thread_id) <= 0:
            pytest.skip("this file system does not count disk reads")
