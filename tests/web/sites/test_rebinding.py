"""A cluster without keys on loopback answers only at the names by which it is meant to be reached."""

from urllib.parse import urlsplit

import pytest

import dws
from tests.support.launcher.launch import SupervisedCluster, launch
from tests.web.sites.client import ask

pytestmark = pytest.mark.slow


def test_every_port_refuses_a_name_that_another_site_could_point_at_it(tmp_path):
    flags = ("--s3-port", 0, "--console-port", 0)
    with (
        launch(tmp_path / "data", *flags, layout=SupervisedCluster) as cluster,
        dws.Client(cluster.endpoint) as client,
    ):
        client.put({"/files/a.txt": b"private"})
        server = min(cluster.http_endpoints().values())

        def status(url, name, method="GET"):
            return ask(f"{url}/files/a.txt", method, host=f"{name}:{urlsplit(url).port}").status

        for url in (cluster.gateway, server, cluster.s3, cluster.console):
            assert {status(url, "evil.example.com", it) for it in ("GET", "PUT", "DELETE", "LIST")} == {403}
        assert b"dws domain add" in ask(cluster.s3, host="evil.example.com:9000").body
        assert status(server, "localhost") == status(server, "host.docker.internal") == 200
        assert ask(f"{server}/files/a.txt", host="behind-a-proxy.example.com").body == b"private"
        client.add_domain("new.example.com", to="/files")
        assert ask(f"{server}/a.txt", host="new.example.com:8080").body == b"private"
