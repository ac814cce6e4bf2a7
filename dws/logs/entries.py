"""The entries that `dws logs` shows, and that the access log writes as JSON."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from msgspec import Struct

FIRST_ERROR_STATUS: Final = 400
_NOT_FOUND: Final = 404


class Group(NamedTuple):
    """Entries that may displace each other. Only existing keys, sites and buckets get a group of their own.

    Attributes:
        owner: The name of an access key, or of a node that warns, or "".
        place: The site or bucket of an error without a key.
        status: The HTTP status, or 0 for warnings.
    """

    owner: str
    place: str
    status: int
    has_reason: bool

    @property
    def is_routine(self) -> bool:
        """True for requests that succeeded, and about which there is nothing to tell the owner."""
        return self.status < FIRST_ERROR_STATUS and not self.has_reason

    @property
    def may_be_noise(self) -> bool:
        """True for what a scanner causes, and for an application's tests of whether an object exists."""
        return self.status == _NOT_FOUND or (_is_client_error(self.status) and not self.owner)


class RequestEntry(Struct, frozen=True, gc=False, tag_field="kind", tag="request"):
    """One HTTP request and the status of its response. It contains no secret, and each text has a size limit.

    Attributes:
        at: The Unix time at which the response began.
        host: The name of the host that answered, or of the gateway in a cluster without hosts.
        address: The client's IP address.
        domain: The host name that the client asked for.
        site: The prefix of the site that the request belongs to, such as `/shop/`, or "".
        bucket: The bucket of an S3 request, or of an upload or a failure without a domain, or "".
        path: The path and query, percent-encoded.
        key: The name of the access key that the request named, even if its secret was wrong, or "".
        reason: Why the request was refused or failed, or "".
        is_for_files: False if the request was for an app or a proxy.
        proxy: The name of the proxy that took the request, or "".
    """

    at: float
    host: str
    address: str
    domain: str
    site: str
    bucket: str
    method: str
    path: str
    status: int
    key: str
    reason: str
    is_for_files: bool = False
    proxy: str = ""

    @property
    def group(self) -> Group:
        return request_group(self.key, self.site, self.bucket, self.status, self.reason)


class WarningEntry(Struct, frozen=True, gc=False, tag_field="kind", tag="warning"):
    """A warning or an error that a process of a host has logged. `node` is the name of that process."""

    at: float
    host: str
    node: str
    level: str
    text: str

    @property
    def group(self) -> Group:
        return Group(self.node, "", 0, has_reason=True)


Entry = RequestEntry | WarningEntry


class Counts(Struct, frozen=True, array_like=True):
    """Numbers of entries. `routine` counts the requests that succeeded, and `notable` all other entries."""

    notable: int = 0
    routine: int = 0

    @classmethod
    def of(cls, entries: Sequence[Entry]) -> "Counts":
        routine = sum(it.group.is_routine for it in entries)
        return cls(len(entries) - routine, routine)

    def __add__(self, other: "Counts") -> "Counts":
        return Counts(self.notable + other.notable, self.routine + other.routine)

    def __sub__(self, other: "Counts") -> "Counts":
        return Counts(self.notable - other.notable, self.routine - other.routine)


class Batch(Struct, frozen=True):
    """The entries that a process publishes at once, and the number of those that it had to leave out."""

    entries: list[Entry]
    omitted: Counts = Counts()


def request_group(key: str, site: str, bucket: str, status: int, reason: str) -> Group:
    """Return the group of a request. An error without a key is grouped by its bucket or site."""
    if key or (status < FIRST_ERROR_STATUS and not reason):
        return Group(key, "", status, bool(reason))
    # The gateway checks that the bucket exists only for a 4xx response. With any other status, a client could
    # create unlimited groups by inventing bucket names.
    place = bucket if bucket and _is_client_error(status) else site
    return Group("", place, status, bool(reason))


def _is_client_error(status: int) -> bool:
    return status // 100 == 4
