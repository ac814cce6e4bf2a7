"""Real clusters that communicate over IPv6."""

import random
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import boto3
import botocore.config
import pytest

import dws
from dws.errors import NotAllowed
from patterns.address import Address
from tests.cluster.actions import kill_node
from tests.support.ipv6 import needs_ipv6
from tests.support.launcher.launch import SupervisedCluster, launch
from tests.support.launcher.nodes import QUICK
from tests.support.waiting import WITHIN_S, until
from tests.web.sites.client import ask

pytestmark = [pytest.mark.slow, needs_ipv6]

PAGES = {f"/{number}": random.Random(number).randbytes(20_000) for number in range(20)}
APP = """
def app(environ, start_response):
    start_response("200 OK", [("Content-Type", "text/plain")])
    return [f"{environ['REMOTE_ADDR']} {environ['SERVER_NAME']}".encode()]
"""


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SupervisedCluster]:
    flags = "--host", "::1", "--s3-port", 0, "--keys"
    directory = tmp_path_factory.mktemp("ipv6") / "data"
    with launch(directory, *flags, layout=SupervisedCluster) as cluster:
        cluster.admin.put(PAGES)
        yield cluster


def get(url: str) -> tuple[int, str, bytes]:
    """Return the status, the Location header and the body."""
    reply = ask(url)
    return reply.status, reply.headers.get("Location", ""), reply.body


def test_all_nodes_are_on_one_ipv6_host(served: SupervisedCluster) -> None:
    assert {Address.parse(node["endpoint"]).host for node in served.supervised} == {"::1"}
    with served.client() as client:
        assert {server.place for server in client.status().servers} == {"::1"}
    report = served.command("doctor", check=False).stdout
    assert "2 web servers" in report
    assert "unreachable" not in report


def test_a_missing_key_is_diagnosed(served: SupervisedCluster) -> None:
    with pytest.raises(NotAllowed, match="requires a key"), dws.connect(served.endpoint) as client:
        client.get("/0")


def test_the_gateway_redirects_to_a_web_server(served: SupervisedCluster) -> None:
    _, location, _ = get(f"{served.gateway}/0")
    assert location.startswith("http://[::1]:")
    assert get(location) == (200, "", PAGES["/0"])


def test_s3_gateway_stores_and_serves_objects_over_ipv6(served: SupervisedCluster) -> None:
    key = dict(
        line.split("=", 1) for line in served.command("token", "--s3", "/", "--for", "1h").stdout.split()
    )
    client = boto3.client(
        "s3", endpoint_url=served.s3, region_name="us-east-1",
        aws_access_key_id=key["AWS_ACCESS_KEY_ID"], aws_secret_access_key=key["AWS_SECRET_ACCESS_KEY"],
        config=botocore.config.Config(s3={"addressing_style": "path"}, proxies={}, defaults_mode="legacy"),
    )  # fmt: skip
    with closing(client):
        client.create_bucket(Bucket="bucket")
        client.put_object(Bucket="bucket", Key="a", Body=b"hello")
        assert client.get_object(Bucket="bucket", Key="a")["Body"].read() == b"hello"


def test_app_receives_ipv6_client_and_server_addresses(served: SupervisedCluster, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(APP)
    command = "serve", "app", "shop:app", "--at", "/shop", "--bind", "[::1]"
    with served.spawn(*command, cwd=tmp_path, stdout=None, stderr=None) as app:
        try:
            until(lambda: get(f"{served.gateway}/shop/")[0] == 200, "the app responds")
            assert get(f"{served.gateway}/shop/")[2] == b"::1 [::1]"
        finally:
            app.terminate()


def test_the_pages_of_a_killed_web_server_are_repaired(tmp_path: Path) -> None:
    flags = "--host", "::1", "--restart", "never", "--keys"
    with launch(tmp_path / "data", *flags, layout=SupervisedCluster, webservers=3, **QUICK) as served:
        client = served.admin
        client.put(PAGES)
        victim = max(client.status().servers, key=lambda server: server.pages).name
        kill_node(served, victim)

        def is_repaired() -> bool:
            status = client.status()
            is_dead = any(server.name == victim and server.state == "dead" for server in status.servers)
            return is_dead and status.page_copies[:2] == [0, 0]

        until(is_repaired, "two copies of every page")
        assert {name: client.get(name) for name in PAGES} == PAGES


@pytest.mark.parametrize("advertise", ["[::1]", pytest.param("localhost", marks=pytest.mark.release)])
def test_wildcard_address_accepts_ipv4_and_ipv6_clients(tmp_path: Path, advertise: str) -> None:
    with launch(
        tmp_path / "data", "--host", "::", "--advertise", advertise, "--no-keys", layout=SupervisedCluster
    ) as cluster:
        for host in ("::1", "127.0.0.1"):
            endpoint = Address(host, Address.parse(cluster.endpoint).port).endpoint
            with dws.connect(endpoint, timeout_s=WITHIN_S) as client:
                client.put({"/a": host.encode()})
                assert client.get("/a") == host.encode()
