"""Detection of requests that have a bucket in `Host`, but not below one of the gateway's domains.

Read as path-style, such a request would reach the wrong bucket or key. The two styles look the same on the
wire, so only a list of the gateway's host names separates them reliably. Without that list, a host name is
refused only on strong evidence, because path-style clients may use any name. docs/reference/s3.md has the
cases.
"""

from collections.abc import Iterator
from typing import Final

from dws.protocol.addresses import host_name, is_valid_ip
from dws.tenancy.validation import is_dns_bucket
from dws.web.s3.context.request import S3Request
from dws.web.s3.context.storage import Storage
from dws.web.s3.wire.errors import S3Error

USE_PATH_STYLE: Final = (
    "virtual-hosted-style requests are not supported at this host name: configure the client for path-style"
    " addressing, or add the part after the bucket to --s3-domain"
)


class HostCheck:
    """Rejects the S3 requests that were taken for path-style ones, but may have their bucket in `Host`.

    Args:
        own_hosts: The gateway's known names, which contain no bucket.
        is_strict: True if the gateway has no other names.
    """

    def __init__(self, storage: Storage, own_hosts: frozenset[str], is_strict: bool) -> None:
        self._storage = storage
        self._is_strict = is_strict
        self._own = own_hosts

    async def check(self, request: S3Request) -> None:
        """Raise S3Error if the S3 request may have its bucket in the `Host` header instead of the path."""
        host = host_name(request.exchange.headers.get("host", ""))
        if request.is_virtual or host in self._own or "." not in host or is_valid_ip(host):
            return
        if self._is_strict:
            raise _refusal(f"Host {host[:80]!r} is not a configured name of this S3 gateway")
        for bucket in suspected_buckets(host, request.bucket, self._own):
            if request.permissions.allows_part_of(bucket) and await self._storage.has_bucket(bucket):
                raise _refusal(f"Host {host[:80]!r} starts with the name of the bucket {bucket!r}")


def suspected_buckets(host: str, path_bucket: str, own_hosts: frozenset[str]) -> Iterator[str]:
    """Yield the leading parts of a Host header that may be a bucket name, as in `photos.s3.example.org`."""
    for end, character in enumerate(host[:64]):
        if character == "." and is_dns_bucket(bucket := host[:end]):
            endpoint = host[end + 1 :]
            is_gateway = endpoint in own_hosts or endpoint.startswith("s3.")
            # Both backup.example.org/photos and backup.example.co.uk/backup are likely to be path-style.
            may_be_gateway = endpoint.count(".") >= 2 or endpoint.endswith(".localhost")
            if is_gateway or (may_be_gateway and bucket != path_bucket):
                yield bucket


def _refusal(reason: str) -> S3Error:
    remedy = "If the client already uses path style, start the gateway with this host name in --s3-hostname"
    return S3Error("InvalidRequest", f"{reason}, and {USE_PATH_STYLE}. {remedy}")
