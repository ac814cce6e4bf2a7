"""The host names and URLs at which one port serves sites, S3 and the console."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from dws.protocol.addresses import origin_of

#: The `hostname` of a cluster that has no name in DNS.
LOCALHOST: Final = "localhost"


class PublicNames(NamedTuple):
    """The normalized host names of each front end. The first name of each is the one to show."""

    gateway: str
    s3: tuple[str, ...]
    console: tuple[str, ...]

    @property
    def all(self) -> tuple[str, ...]:
        return (self.gateway, *self.s3, *self.console)

    @property
    def in_dns(self) -> tuple[str, ...]:
        """The names that need a DNS record, and that can get a certificate."""
        return tuple(name for name in self.all if not is_local_name(name))

    def urls(self, port: int, is_https: bool) -> dict[str, str]:
        """Return the URLs, without a trailing slash, under the keys `gateway`, `s3` and `console`."""
        scheme = "https" if is_https else "http"
        shown = {"gateway": self.gateway, "s3": self.s3[0], "console": self.console[0]}
        return {role: origin_of(scheme, f"{name}:{port}") for role, name in shown.items()}


def public_names(
    hostname: str, s3_hosts: Sequence[str] = (), console_hosts: Sequence[str] = ()
) -> PublicNames:
    """Return the names for `--hostname`. Names that are given replace s3.HOSTNAME and console.HOSTNAME."""
    return PublicNames(
        hostname, tuple(s3_hosts) or (f"s3.{hostname}",), tuple(console_hosts) or (f"console.{hostname}",)
    )


def is_reserved_host(host: str, reserved: Sequence[str]) -> bool:
    """Return True if a domain's name is in `reserved`, where `*.NAME` covers any depth below NAME."""
    return any(host.endswith(name[1:]) if name.startswith("*.") else host == name for name in reserved)


def is_local_name(name: str) -> bool:
    """Return True for localhost and its subdomains, which browsers resolve without DNS (RFC 6761)."""
    return name.rpartition(".")[2] == LOCALHOST
