"""Real servers whose pages must come from the disk, or have left the gateway's cache."""

import os

import pytest

from dws.protocol.limits import CACHE_MIN_BYTES, INLINE_MAX_BYTES, MIB
from dws.protocol.messages import Read
from tests.support.launcher.launch import NodeCluster, launch
from tests.support.launcher.wire import Wire
from tests.web.sites.client import ask

pytestmark = pytest.mark.slow


def test_server_with_a_hung_read_serves_other_pages_and_becomes_suspect(tmp_path):
    with launch(tmp_path, layout=NodeCluster, webservers=1, copies=1, sick_s=1, scrub_bytes_s=0) as cluster:
        version = cluster.admin.put({"/small": b"small", "/large": os.urandom(MIB)}).version
        endpoint = cluster.servers()["web-1"].endpoint
        [file] = cluster.data("web-1").glob("pages/*/*")
        file.unlink()
        os.mkfifo(file)  # opening it blocks until it has a writer
        with Wire(cluster.key()) as wire:
            try:
                with pytest.raises(TimeoutError):
                    wire.ask(endpoint, Read("/large", version, 0, MIB), within_s=0.1)
                cluster.wait_state("web-1", "suspect")
                cluster.wait_logged("balancer", "its disk has not completed reads")
                assert wire.ask_data(endpoint, Read("/small", version, 0, MIB))[1] == b"small"
            finally:
                file.open("r+b", buffering=0).close()


def test_gateway_reads_evicted_small_pages_without_its_web_server(tmp_path):
    count = 2 * CACHE_MIN_BYTES // INLINE_MAX_BYTES
    pages = {f"/{number}.jpg": os.urandom(INLINE_MAX_BYTES) for number in range(count)}
    with launch(tmp_path, "--cache-size", CACHE_MIN_BYTES, scrub_bytes_s=0) as cluster:
        for name, body in pages.items():
            cluster.admin.put({name: body})
        nodes = [cluster.hosts[0].nodes()[it] for it in ("gateway", "webserver")]
        for _ in range(2):
            before = [it.io_counters().read_chars for it in nodes]
            assert all(ask(cluster.gateway + name)[2] == body for name, body in pages.items())
        by_gateway, by_server = (it.io_counters().read_chars - n for it, n in zip(nodes, before, strict=True))
    assert by_gateway >= CACHE_MIN_BYTES
    assert by_server < CACHE_MIN_BYTES / 2
