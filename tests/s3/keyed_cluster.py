"""A real cluster with keys and an S3 gateway, and a minimal S3 client that never retries."""

import secrets
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple
from xml.etree import ElementTree

from botocore.auth import S3SigV4Auth, S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

import dws
from dws.auth.keys import ClusterKeys
from dws.s3.auth.access_keys import issue
from dws.supervisor.options import ClusterOptions
from dws.supervisor.supervisor import Supervisor
from dws.tenancy.records import Grant
from tests.http.protocols import connect

WITHIN_S = 60.0


class Response(NamedTuple):
    status: int
    body: bytes
    etag: str

    def texts(self, tag: str) -> list[str]:
        return [it.text or "" for it in ElementTree.fromstring(self.body).iterfind(f".//{{*}}{tag}")]

    @property
    def code(self) -> str:
        """The S3 error code, or "" for success."""
        return self.texts("Code")[0] if self.status >= 400 else ""


class Sender(NamedTuple):
    """Sends each request on a new connection. A request is given as a line such as `GET /bucket/key`."""

    address: str
    credentials: Credentials
    name: str = ""
    scheme: str = "http"

    def __call__(self, line: str, body: Any = b"", headers: dict[str, str] | None = None) -> Response:
        method, target = line.split()
        request = AWSRequest(method, f"http://{self.address}{target}", headers)
        auth = S3SigV4Auth(self.credentials, "s3", "dws")
        auth.payload = lambda _: "UNSIGNED-PAYLOAD"
        auth.add_auth(request)
        return self.unsigned(line, body, dict(request.headers))

    def unsigned(self, line: str, body: Any = b"", headers: dict[str, str] | None = None) -> Response:
        with closing(connect(f"{self.scheme}://{self.address}")) as connection:
            connection.request(*line.split(), body, headers or {})
            response = connection.getresponse()
            return Response(response.status, response.read(), response.getheader("etag", ""))

    def presign(self, line: str) -> str:
        method, target = line.split()
        request = AWSRequest(method, f"http://{self.address}{target}")
        S3SigV4QueryAuth(self.credentials, "s3", "dws", 3600).add_auth(request)
        return f"{method} {request.url.removeprefix(f'http://{self.address}')}"

    def start_upload(self, path: str) -> str:
        """Start a multipart upload, and return the URL path and query that continue it."""
        return f"{path}?uploadId={self(f'POST {path}?uploads').texts('UploadId')[0]}"


def parts_xml(*etags: str) -> bytes:
    parts = (f"<Part><PartNumber>{n}</PartNumber><ETag>{it}</ETag></Part>" for n, it in enumerate(etags, 1))
    return f"<CompleteMultipartUpload>{''.join(parts)}</CompleteMultipartUpload>".encode()


def deletions_xml(*keys: str) -> bytes:
    return f"<Delete>{''.join(f'<Object><Key>{key}</Key></Object>' for key in keys)}</Delete>".encode()


def new_name() -> str:
    return f"b{secrets.token_hex(6)}"


class KeyedCluster(NamedTuple):
    admin: dws.Client
    address: str
    keys: ClusterKeys
    nodes: Supervisor

    def bucket(self, **settings: Any) -> str:
        return self.admin.create_bucket(new_name(), **settings).name

    def named(self, **options: Any) -> Sender:
        made = self.admin.create_access_key(new_name(), **options)
        return Sender(self.address, Credentials(made.key.id, made.secret), made.key.name)

    def stateless(self, write: tuple[str, ...] = (), read: tuple[str, ...] = ()) -> Sender:
        secret = self.keys.valid(datetime.now(UTC))[0]
        return Sender(self.address, Credentials(*issue(Grant(write, read, time.time() + 3600), secret)))


@contextmanager
def keyed_cluster(data: Path, **more: Any) -> Iterator[KeyedCluster]:
    options = ClusterOptions(
        data=data, port=0, webservers=2, s3_port=0, keys=data / "keys", node_settings={"workers": 2}, **more
    )
    with Supervisor(options) as nodes, nodes.client(timeout_s=WITHIN_S) as admin:
        gateway = next(node for node in nodes.nodes if node.role == "s3")
        address = gateway.endpoint.removeprefix("http://")
        yield KeyedCluster(admin, address, ClusterKeys.load(data / "keys"), nodes)
    [log] = data.rglob("s3.log")
    assert "Traceback" not in log.read_text("utf-8")
