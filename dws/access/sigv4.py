"""The rules of AWS Signature Version 4 that the S3 gateway and the import's S3 client share."""

import hmac
import re
from collections.abc import Mapping
from functools import lru_cache
from hashlib import sha256
from typing import Final
from urllib.parse import quote

ALGORITHM: Final = "AWS4-HMAC-SHA256"
DATE_FORMAT: Final = "%Y%m%dT%H%M%SZ"
EMPTY_SHA256: Final = sha256().hexdigest()


class SigningKey:
    """The key that a secret has in one scope, which is DATE/REGION/s3/aws4_request."""

    def __init__(self, secret_key: str, scope: str) -> None:
        key = f"AWS4{secret_key}".encode()
        for part in scope.split("/"):
            key = hmac.digest(key, part.encode(), "sha256")
        self._keyed = hmac.new(key, digestmod="sha256")
        self._scope = scope

    def sign_text(self, text: str) -> str:
        keyed = self._keyed.copy()
        keyed.update(text.encode())
        return keyed.hexdigest()

    def sign(self, date: str, hashes: str, kind: str = "") -> str:
        """Return the signature of a request. For a part of its body, `kind` is -PAYLOAD or -TRAILER."""
        return self.sign_text(f"{ALGORITHM}{kind}\n{date}\n{self._scope}\n{hashes}")


@lru_cache(1024)
def signing_key(secret_key: str, scope: str) -> SigningKey:
    return SigningKey(secret_key, scope)


def canonical_query(query: Mapping[str, str]) -> str:
    if not query:
        return ""
    pairs = sorted((quote(name, safe=""), quote(value, safe="")) for name, value in query.items())
    return "&".join(f"{name}={value}" for name, value in pairs if name != "X-Amz-Signature")


def request_hash(
    method: str, path: str, query: str, names: str, headers: Mapping[str, str], payload: str
) -> str:
    """Return the hash of a canonical request. `names` are the signed headers, separated by semicolons."""
    # Deduplicate the names. Otherwise a request could multiply the work by listing a long header many times.
    lines = "".join([f"{name}:{headers.get(name, '')}\n" for name in dict.fromkeys(names.split(";"))])
    if "  " in lines or "\t" in lines:
        lines = re.sub(r"[ \t]+", " ", lines)
    canonical = f"{method}\n{path}\n{query}\n{lines}\n{names}\n{payload}"
    return sha256(canonical.encode("latin-1", "replace")).hexdigest()
