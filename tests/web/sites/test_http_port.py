"""A web server's HTTP port after a restart: the same, or, if somebody else has it, another one."""

import socket
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from tests.support.launcher.launch import NodeCluster, launch
from tests.support.waiting import until


@pytest.mark.slow
def test_a_web_server_keeps_its_http_port(tmp_path: Path) -> None:
    def http_port() -> int:
        def told() -> str:
            [server] = cluster.admin.status().servers
            return server.http_endpoint if server.endpoint == cluster.nodes["web-1"].endpoint else ""

        return urlsplit(until(told, "web-1 tells its HTTP endpoint")).port or 0

    with launch(tmp_path, "--http-port", 0, layout=NodeCluster, webservers=1, copies=1) as cluster:
        port = http_port()
        for end in (cluster.stop, cluster.kill):
            end("web-1")
            cluster.start("web-1")
            assert http_port() == port
        cluster.stop("web-1")
        with socket.create_server(("127.0.0.1", port)):
            cluster.start("web-1")
            other = http_port()
        assert other != port
        assert f"port {port} on 127.0.0.1 is already in use" in cluster.log("web-1")
        cluster.stop("web-1")
        (cluster.data("web-1") / "http" / "port").write_text("no port")
        cluster.start("web-1")
        assert http_port()
