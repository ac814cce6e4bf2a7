"""Virtual-hosted-style addressing, which puts the bucket into the host name: `photos.s3.example.org/key`."""

from collections.abc import Iterable
from typing import Final

from dws.protocol.addresses import host_name

#: These work without a setting, because such names never leave the client's host.
_LOCAL_DOMAINS: Final = ("localhost", "s3.localhost")


class VirtualHosts:
    """The host names of an S3 gateway.

    Args:
        domains: The names below which each subdomain is a bucket.
        path_style_hosts: Further names of the gateway. They never contain a bucket, even below a domain.
        is_strict: True if the gateway has no other names.
    """

    def __init__(
        self, domains: Iterable[str] = (), path_style_hosts: Iterable[str] = (), *, is_strict: bool = False
    ) -> None:
        configured = set(map(host_name, domains))
        names = {*_LOCAL_DOMAINS, *configured}
        self.is_strict = is_strict
        self._has_ambiguous_names = not is_strict and "localhost" not in configured
        self.own_hosts = frozenset({*names, *map(host_name, path_style_hosts)})
        """The names at which requests are path-style."""
        self._suffixes = sorted((f".{name}" for name in names), key=len, reverse=True)

    def bucket_in(self, host_header: str) -> str:
        """Return the bucket that a Host header names, or "" for a path-style request."""
        host = host_name(host_header)
        if host not in self.own_hosts:
            for suffix in self._suffixes:
                if host.endswith(suffix):
                    return host.removesuffix(suffix)
        return ""

    def is_ambiguous(self, host_header: str) -> bool:
        """Return True for NAME.localhost if no setting says whether it is a bucket or the gateway itself."""
        name = self.bucket_in(host_header) if self._has_ambiguous_names else ""
        return bool(name) and host_name(host_header) == f"{name}.localhost"
