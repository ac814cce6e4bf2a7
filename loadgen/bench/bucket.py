"""One bucket of an S3 server, asked at little cost, since the asker shares the machine with the server.

What lives here: requests, which botocore signs. Bodies are not signed, as with rclone, so the server alone
computes sums. What must not: servers, and what is measured (s3).
"""

import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPException, HTTPResponse
from typing import Final
from urllib.parse import quote, urlsplit
from xml.etree import ElementTree

from loadgen.bench.driving import DriverFailed
from loadgen.bench.large_object import PART_BYTES, LargeObject
from loadgen.bench.peers import Missing

NAME: Final = "bench"
#: The default of aws-cli and boto3.
_PARTS_AT_ONCE: Final = 10
_TIMEOUT_S: Final = 60.0


class Bucket:
    """A target is a key, a query, or both. DriverFailed for a request that fails; none is repeated."""

    def __init__(self, url: str, access_key: str, secret_key: str) -> None:
        try:
            from botocore.auth import S3SigV4Auth
            from botocore.config import Config
            from botocore.credentials import Credentials
        except ImportError:
            raise Missing("botocore (install the `bench` extra)") from None
        self.url = url
        self._host = urlsplit(url).netloc
        self._signer = S3SigV4Auth(Credentials(access_key, secret_key), "s3", "us-east-1")
        self._config = Config(s3={"payload_signing_enabled": False})

    def head_of(self, method: str, target: str, size_bytes: int = 0) -> list[str]:
        """The lines of a request before its body, for another program to send."""
        fields = self._signed(method, target) | {"Content-Length": str(size_bytes)}
        return [f"{method} /{NAME}/{target} HTTP/1.1", *(f"{name}: {text}" for name, text in fields.items())]

    def ask(self, method: str, target: str, body: bytes = b"") -> bytes:
        with self._answer(method, target, body, {}) as answer:
            return answer.read()

    def upload(self, key: str, content: LargeObject) -> tuple[float, float]:
        """Upload an object in parts. Return the seconds that the parts took, and that the completion took."""
        began_s = time.monotonic()
        begun = ElementTree.fromstring(self.ask("POST", f"{key}?uploads"))
        upload = f"{key}?uploadId={quote(begun.findtext('{*}UploadId', ''), safe='')}"

        def send(start: int) -> str:
            number = start // PART_BYTES + 1
            with self._answer("PUT", f"{upload}&partNumber={number}", content.part(start), {}) as answer:
                return f"<Part><PartNumber>{number}</PartNumber><ETag>{answer.headers['ETag']}</ETag></Part>"

        with ThreadPoolExecutor(_PARTS_AT_ONCE) as pool:
            parts = "".join(pool.map(send, content.part_offsets))
        sent_s = time.monotonic()
        told = self.ask(
            "POST", upload, f"<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>".encode()
        )
        if b"<Error>" in told:
            raise DriverFailed(f"the multipart upload of {key} failed: {told[-300:]!r}")
        return sent_s - began_s, time.monotonic() - sent_s

    def download(self, key: str, offsets: range, take: Callable[[bytes], None]) -> None:
        """Download the ranges that start at `offsets`, and pass them to `take` in order."""

        def fetch(start: int) -> bytes:
            wanted = {"Range": f"bytes={start}-{start + PART_BYTES - 1}"}
            with self._answer("GET", key, b"", wanted) as answer:
                return answer.read()

        pending: deque[Future[bytes]] = deque()
        with ThreadPoolExecutor(_PARTS_AT_ONCE) as pool:
            for start in offsets:
                pending.append(pool.submit(fetch, start))
                # The queue is longer than the pool, so that one slow range does not leave threads idle.
                if len(pending) > 2 * _PARTS_AT_ONCE:
                    take(pending.popleft().result())
            while pending:
                take(pending.popleft().result())

    def _signed(self, method: str, target: str) -> dict[str, str]:
        from botocore.awsrequest import AWSRequest

        request = AWSRequest(method, f"{self.url}/{NAME}/{target}", {"Host": self._host})
        request.context["client_config"] = self._config
        self._signer.add_auth(request)
        return dict(request.headers)

    @contextmanager
    def _answer(
        self, method: str, target: str, body: bytes, more: Mapping[str, str]
    ) -> Iterator[HTTPResponse]:
        path = f"/{NAME}/{target}"
        try:
            with closing(HTTPConnection(self._host, timeout=_TIMEOUT_S)) as connection:
                connection.request(method, path, body, {**self._signed(method, target), **more})
                with connection.getresponse() as answer:
                    if answer.status >= 300:
                        raise DriverFailed(f"{method} {path}: {answer.status} {answer.read(300)!r}")
                    yield answer
        except (OSError, HTTPException) as error:
            raise DriverFailed(f"{method} {path}: {error!r}") from error
