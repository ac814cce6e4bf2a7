"""Real clusters that communicate over IPv6."""

import random
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlsplit

import boto3
import botocore.config
import pytest

import dws
from dws.errors import NotAllowed
from dws.protocol.config import Config
from dws.runtime.processes import node_environment
from dws.supervisor.options import ClusterOptions
from dws.supervisor.supervisor import Supervisor
from patterns.address import Address
from tests.ipv6 import needs_ipv6
from tests.launcher.nodes import QUICK
from tests.waiting import until

pytestmark = [pytest.mark.slow, needs_ipv6]

WITHIN_S = 60.0
PAGES = {f"/{number}": random.Random(number).randbytes(20_000) for number in range(20)}
APP = """
def app(environ, start_response):
    start_response("200 OK", [("Content-Type", "text/plain")])
    return [f"{environ['REMOTE_ADDR']} {environ['SERVER_NAME']}".encode()]
"""


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Supervisor]:
    directory = tmp_path_factory.mktemp("ipv6")
    options = ClusterOptions(
        data=directory / "data", host="::1", port=0, webservers=3, http_port=0, s3_port=0,
        keys=directory / "keys", config=Config(**QUICK), restart=False,
    )  # fmt: skip
    with Supervisor(options) as cluster:
        with cluster.client(timeout_s=WITHIN_S) as client:
            client.put(PAGES)
        yield cluster


def environment(cluster: Supervisor) -> dict[str, str]:
    return node_environment() | {"DWS_BALANCER": cluster.endpoint, "DWS_KEYS": str(cluster.keys)}


def run(cluster: Supervisor, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "dws", *arguments]
    return subprocess.run(command, env=environment(cluster), capture_output=True, text=True, check=False)


def get(url: str) -> tuple[int, str, bytes]:
    """Return the status, the Location header and the body."""
    parts = urlsplit(url)
    with closing(HTTPConnection(parts.netloc, timeout=WITHIN_S)) as connection:
        connection.request("GET", f"{parts.path}?{parts.query}".removesuffix("?"))
        response = connection.getresponse()
        return response.status, response.getheader("Location", ""), response.read()


def test_all_nodes_are_on_one_ipv6_host(served: Supervisor) -> None:
    assert {Address.parse(node.endpoint).host for node in served.nodes} == {"::1"}
    with served.client(timeout_s=WITHIN_S) as client:
        assert {server.place for server in client.status().servers} == {"::1"}
    report = run(served, "doctor").stdout
    assert "3 web servers" in report
    assert "unreachable" not in report


def test_a_missing_key_is_diagnosed(served: Supervisor) -> None:
    with pytest.raises(NotAllowed, match="requires a key"), dws.connect(served.endpoint) as client:
        client.get("/0")


def test_the_gateway_redirects_to_a_web_server(served: Supervisor) -> None:
    _, location, _ = get(f"{served.url}/0")
    assert location.startswith("http://[::1]:")
    assert get(location) == (200, "", PAGES["/0"])


def test_s3_gateway_stores_and_serves_objects_over_ipv6(served: Supervisor) -> None:
    key = dict(line.split("=", 1) for line in run(served, "token", "--s3", "/", "--for", "1h").stdout.split())
    client = boto3.client(
        "s3", endpoint_url=served.s3_url, region_name="us-east-1",
        aws_access_key_id=key["AWS_ACCESS_KEY_ID"], aws_secret_access_key=key["AWS_SECRET_ACCESS_KEY"],
        config=botocore.config.Config(s3={"addressing_style": "path"}, proxies={}, defaults_mode="legacy"),
    )  # fmt: skip
    with closing(client):
        client.create_bucket(Bucket="bucket")
        client.put_object(Bucket="bucket", Key="a", Body=b"hello")
        assert client.get_object(Bucket="bucket", Key="a")["Body"].read() == b"hello"


def test_app_receives_ipv6_client_and_server_addresses(served: Supervisor, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(APP)
    command = [sys.executable, "-m", "dws", "serve", "app", "shop:app", "--at", "/shop", "--bind", "[::1]"]
    with subprocess.Popen(command, cwd=tmp_path, env=environment(served)) as app:
        try:
            until(lambda: get(f"{served.url}/shop/")[0] == 200, "the app responds")
            assert get(f"{served.url}/shop/")[2] == b"::1 [::1]"
        finally:
            app.terminate()


def test_the_pages_of_a_killed_web_server_are_repaired(served: Supervisor) -> None:
    with served.client(timeout_s=WITHIN_S) as client:
        victim = max(client.status().servers, key=lambda server: server.pages).name
        served.kill(victim)

        def is_repaired() -> bool:
            status = client.status()
            is_dead = any(server.name == victim and server.state == "dead" for server in status.servers)
            return is_dead and status.page_copies[:2] == [0, 0]

        until(is_repaired, "two copies of every page")
        assert {name: client.get(name) for name in PAGES} == PAGES


@pytest.mark.parametrize("advertise", ["[::1]", "localhost"])
def test_wildcard_address_accepts_ipv4_and_ipv6_clients(tmp_path: Path, advertise: str) -> None:
    options = ClusterOptions(data=tmp_path, host="::", advertise=advertise, port=0, webservers=2)
    with Supervisor(options) as cluster:
        for host in ("::1", "127.0.0.1"):
            endpoint = Address(host, Address.parse(cluster.endpoint).port).endpoint
            with dws.connect(endpoint, timeout_s=WITHIN_S) as client:
                client.put({"/a": host.encode()})
                assert client.get("/a") == host.encode()
