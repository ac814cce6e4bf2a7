"""A gateway reads small pages from its own host's segments, and never trusts an extent."""

from contextlib import closing

import psutil
import pytest
from blake3 import blake3

from dws.client.download import Page
from dws.primitives.cache import Cache
from dws.protocol.limits import MIB
from dws.stores.pages.segments import pack_extent
from dws.web.base.content.local_segments import LocalSegments

BODY = b"the content of a page"
PAGE = Page("/a", 1, len(BODY), blake3(BODY).digest(), b"", [1, 2])
EXTENT = pack_extent(7, 3, len(BODY))


@pytest.fixture
def segment(tmp_path):
    (tmp_path / "segments").mkdir()
    (path := tmp_path / "segments" / "00000007").write_bytes(b"..." + BODY + b"...")
    return path


@pytest.fixture
def servers(tmp_path):
    return {2: tmp_path}


@pytest.fixture
def local(segment, servers):
    with closing(LocalSegments(Cache(MIB), servers.get)) as local:
        yield local


def test_page_is_read_once_its_local_extent_is_known(local):
    for server, extent in (1, EXTENT), (2, b""), (2, b"short"), (2, pack_extent(8, 3, len(BODY))):
        local.learn(server, PAGE.digest, extent)
        assert local.read(PAGE, 0.0) is None
    local.learn(2, PAGE.digest, EXTENT)
    reads = [local.read(PAGE, now) for now in (10.0, 20.0, 20.5)]
    assert reads == [(BODY, False), (BODY, False), (BODY, True)]


@pytest.mark.parametrize("damaged", [b"..." + BODY.upper(), b"..." + BODY[:-1]], ids=["corrupt", "truncated"])
def test_wrong_bytes_are_not_returned(local, segment, damaged):
    local.learn(2, PAGE.digest, EXTENT)
    segment.write_bytes(damaged)
    assert local.read(PAGE, 0.0) is None


@pytest.mark.parametrize("is_deleted", [True, False], ids=["compacted", "server-stopped"])
def test_segment_is_closed_when_it_is_no_longer_in_use(local, segment, servers, is_deleted):
    before = psutil.Process().num_fds()
    local.learn(2, PAGE.digest, EXTENT)
    local.tick(10.0)
    assert psutil.Process().num_fds() == before + 1
    segment.unlink() if is_deleted else servers.clear()
    local.tick(20.0)
    assert psutil.Process().num_fds() == before
    assert local.read(PAGE, 0.0) is None
