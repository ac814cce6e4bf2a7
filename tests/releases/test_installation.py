"""A short end-to-end test of a host and of the runtime dependencies.

`make test-lowest` runs it with their lowest versions, and `make test-newest` on the newest Python.
When a lower bound is raised because of a fault in a library, add a test for that fault here.
"""

import gzip
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from importlib import import_module
from pathlib import Path
from urllib.parse import urlsplit

import boto3
import brotli
import psutil
import pytest
import zstandard
from botocore.config import Config

from dws.filesystem import DwsFileSystem
from dws.protocol.limits import MIB
from dws.runtime.processes import node_environment
from loadgen.bench.self_signed import self_signed
from tests.access.upstream import BACKEND, running_upstream
from tests.cluster.conftest import close_shared_clients
from tests.doctor.alerts.receivers import Mailbox, Webhook
from tests.doctor.alerts.samples import PROBLEM, delivered
from tests.support.launcher.launch import HostCluster, launch
from tests.support.minio_server import S3Server
from tests.support.ports import free_port
from tests.support.waiting import WITHIN_S
from tests.web.certificates.gateways import secure_visit

pytestmark = pytest.mark.slow

TEXT = b"<p>a page that compresses well</p>\n" * 200


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[HostCluster]:
    with launch(tmp_path_factory.mktemp("installation"), "--name", "first", disks=2, copies=2) as cluster:
        cluster.admin.put({"/index.html": TEXT})
        yield cluster
    assert "Traceback" not in cluster.output


def request(
    cluster: HostCluster, method: str, path: str, headers: dict[str, str], body: bytes | None = None
) -> tuple[int, bytes]:
    with closing(HTTPConnection(urlsplit(cluster.gateway).netloc, timeout=WITHIN_S)) as connection:
        connection.request(method, path, body, headers)
        response = connection.getresponse()
        return response.status, response.read()


def test_the_command_line_stores_files(served: HostCluster, tmp_path: Path) -> None:
    large = os.urandom(3 * MIB)
    (tmp_path / "large").write_bytes(large)
    (tmp_path / "draft.tmp").write_bytes(b"draft")
    served.command("put", str(tmp_path), "--to", "/files", "--exclude", "*.tmp")
    with served.client() as client:
        assert [record.name for record in client.list("/files/")] == ["/files/large"]
        assert client.get("/files/large") == large
    assert "first-disk2" in served.command("status", "--details").stdout


def test_the_gateway_serves_and_stores_pages(served: HostCluster) -> None:
    token = served.command("token", "--write", "/", "--for", "1h").stdout.strip()
    assert request(served, "PUT", "/new.html", {"Authorization": f"Bearer {token}"}, TEXT)[0] == 201
    assert request(served, "GET", "/new.html", {}) == (200, TEXT)
    decoders = {"gzip": gzip.decompress, "br": brotli.decompress, "zstd": zstandard.decompress}
    for coding, decode in decoders.items():
        assert decode(request(served, "GET", "/new.html", {"Accept-Encoding": coding})[1]) == TEXT
    assert b"dws_node_events" in request(served, "GET", "/_dws/metrics", {})[1]


def test_the_s3_gateway_stores_objects(served: HostCluster) -> None:
    key = dict(
        line.split("=", 1) for line in served.command("token", "--s3", "/", "--for", "1h").stdout.split()
    )
    client = boto3.client(
        "s3", endpoint_url=served.s3, region_name="us-east-1",
        aws_access_key_id=key["AWS_ACCESS_KEY_ID"], aws_secret_access_key=key["AWS_SECRET_ACCESS_KEY"],
        config=Config(s3={"addressing_style": "path"}, proxies={}, defaults_mode="legacy"),
    )  # fmt: skip
    with closing(client):
        client.create_bucket(Bucket="bucket")
        for algorithm in ("CRC32", "CRC32C", "CRC64NVME"):
            client.put_object(Bucket="bucket", Key=algorithm, Body=TEXT, ChecksumAlgorithm=algorithm)
            assert client.get_object(Bucket="bucket", Key=algorithm)["Body"].read() == TEXT


def test_an_encrypted_backup_in_s3_can_be_read(served: HostCluster, tmp_path: Path) -> None:
    with launch(tmp_path) as store, served.client() as client:
        store.admin.create_bucket("backups")
        made = store.admin.create_access_key("backups", objects=["/backups/"])
        variables = S3Server.at(store.s3, made.key.id, made.secret).environment
        variables["DWS_BACKUP_KEY"] = served.command("backup-key").stdout
        served.command("backup", "s3://backups", env=variables)
        client.remove(["/index.html"])
        served.command("restore", "s3://backups", "/index.html", env=variables)
        assert client.get("/index.html") == TEXT


def test_deployed_site_is_served_over_https(tmp_path: Path) -> None:
    (tmp_path / "site").mkdir()
    (tmp_path / "site" / "index.html").write_bytes(TEXT)
    chain, key = self_signed(tmp_path / "shop", "shop.test")
    with launch(tmp_path, "--https", "--redirect-port", free_port()) as cluster:
        cluster.command("deploy", tmp_path / "site", "--to", "/shop", "--domain", "shop.test")
        cluster.admin.attach_certificate("shop.test", chain, key)
        assert secure_visit(("127.0.0.1", urlsplit(cluster.gateway).port), "shop.test", chain).body == TEXT


@pytest.mark.parametrize("module", ["dws.apps.asgi_calls", "dws.stores.etcd", "watchfiles"])
def test_optional_parts_can_be_imported(module: str) -> None:
    assert import_module(module).__name__ == module


def test_a_proxy_forwards_to_its_upstream(served: HostCluster) -> None:
    with running_upstream() as upstream:
        served.command("proxy", "add", "api.test", upstream)
        assert request(served, "GET", "/", {"Host": "api.test"}) == (200, BACKEND)


def test_alerts_are_sent_through_apprise() -> None:
    with Mailbox() as mailbox, Webhook(429, {"Retry-After": "7"}) as ntfy:
        mail, push = delivered(PROBLEM, mailbox.url, f"ntfy://{ntfy.address}/topic")
    assert (mail.error, push.retry_after_s) == ("", 7)
    assert "h2 is down" in mailbox.texts[0]


def test_the_load_generator_runs(served: HostCluster) -> None:
    """With click before 8.4 it fails on import."""
    arguments = ["--count", "5", "--clients", "1", "--files", "1", "--fail-if", "failed>0"]
    command = [sys.executable, "-m", "loadgen", "run", *arguments]
    assert b"requests" in subprocess.check_output(command, env=node_environment() | served.environment)


@pytest.mark.parametrize("chunks", [b"1\r\naXY0\r\n\r\n", b"1\rXa\r\n0\r\n\r\n"])
def test_malformed_chunks_are_refused(served: HostCluster, chunks: bytes) -> None:
    """httptools 0.6.2 takes any bytes for the line end after a chunk or its size."""
    token = served.command("token", "--write", "/", "--for", "1h").stdout.strip()
    url = urlsplit(served.gateway)
    head = f"PUT /chunks HTTP/1.1\r\nHost: {url.netloc}\r\nAuthorization: Bearer {token}\r\n"
    with socket.create_connection((url.hostname, url.port), WITHIN_S) as peer, peer.makefile("rb") as answer:
        peer.sendall(f"{head}Transfer-Encoding: chunked\r\n\r\n".encode() + chunks)
        assert answer.readline().split()[1] == b"400"


def test_a_long_if_none_match_does_not_hang_the_gateway(served: HostCluster) -> None:
    """werkzeug before 3.1.9 needs about 15 seconds of CPU time to parse it; later versions, milliseconds."""
    gateway = psutil.Process(served.node("gateway")["pid"])
    before_s = gateway.cpu_times().user
    assert request(served, "GET", "/index.html", {"If-None-Match": '"a,' * 20_000}) == (200, TEXT)
    assert gateway.cpu_times().user - before_s < 2.0


def test_the_fsspec_file_system_works(served: HostCluster) -> None:
    key = served.command("keys", "show", "write").stdout.strip()
    fs = DwsFileSystem(served.endpoint, key=key)
    fs.pipe_file("/fsspec/a", TEXT, mode="create")
    fs.mv("/fsspec", "/fsspec-copy", recursive=True)
    assert fs.cat("/fsspec-copy/*") == {"/fsspec-copy/a": TEXT}
    close_shared_clients()
