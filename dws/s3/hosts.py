"""Detection of requests that have the bucket in `Host` (virtual-hosted style), which is not supported.

Read as path-style, such a request would reach the wrong bucket or key. The two styles look the same on the
wire, so only a list of the gateway's host names separates them reliably. Without that list, a host name is
refused only on strong evidence, because path-style clients may use any name. The S3 guide lists the cases.
"""

from collections.abc import Iterator
from ipaddress import ip_address
from typing import Final

from dws.addresses import host_name
from dws.s3.errors import S3Error
from dws.s3.request import S3Request
from dws.s3.storage import Storage
from dws.tenancy.validation import is_dns_bucket

USE_PATH_STYLE: Final = (
    "virtual-hosted-style requests are not supported: configure the client for path-style addressing"
)


class HostCheck:
    """Rejects virtual-hosted-style S3 requests, which have the bucket name in the `Host` header.

    Args:
        s3_hosts: All host names of the gateway, or empty if they are not configured.
        advertise: The name or address that the gateway announces.
    """

    def __init__(self, storage: Storage, s3_hosts: tuple[str, ...], advertise: str) -> None:
        self._storage = storage
        self._is_strict = bool(s3_hosts)
        self._own = frozenset(map(host_name, (*s3_hosts, advertise, "localhost")))

    async def check(self, request: S3Request) -> None:
        """Raise S3Error if the S3 request may have its bucket in the `Host` header instead of the path."""
        host = host_name(request.headers.get("host", ""))
        if host in self._own or "." not in host or _is_address(host):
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
            is_gateway = endpoint in own_hosts or endpoint.startswith("s3.") or host.endswith(".localhost")
            # Both backup.example.org/photos and backup.example.co.uk/backup are likely to be path-style.
            if is_gateway or (endpoint.count(".") >= 2 and bucket != path_bucket):
                yield bucket


def _is_address(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    return True


def _refusal(reason: str) -> S3Error:
    remedy = "If the client already uses it, start the gateway with this host name in --s3-hostname"
    return S3Error("InvalidRequest", f"{reason}, and {USE_PATH_STYLE}. {remedy}")
