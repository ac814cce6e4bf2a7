"""One bucket of an S3 server, asked at little cost, since the asker shares the machine with the server.

What lives here: requests, which botocore signs. Bodies are not signed, as with rclone, so the server alone
computes sums. What must not: servers, and what is measured.
"""

from contextlib import closing
from http.client import HTTPConnection, HTTPException
from typing import Final
from urllib.parse import urlsplit

from loadgen.bench.driving import DriverFailed
from loadgen.bench.peers import Missing

NAME: Final = "bench"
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
        path = f"/{NAME}/{target}"
        try:
            with closing(HTTPConnection(self._host, timeout=_TIMEOUT_S)) as connection:
                connection.request(method, path, body, self._signed(method, target))
                with connection.getresponse() as answer:
                    if answer.status >= 300:
                        raise DriverFailed(f"{method} {path}: {answer.status} {answer.read(300)!r}")
                    return answer.read()
        except (OSError, HTTPException) as error:
            raise DriverFailed(f"{method} {path}: {error!r}") from error

    def _signed(self, method: str, target: str) -> dict[str, str]:
        from botocore.awsrequest import AWSRequest

        request = AWSRequest(method, f"{self.url}/{NAME}/{target}", {"Host": self._host})
        request.context["client_config"] = self._config
        self._signer.add_auth(request)
        return dict(request.headers)
