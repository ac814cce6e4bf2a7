"""The entries that `dws logs` shows, and that the access log writes as JSON."""

from msgspec import Struct


class RequestEntry(Struct, frozen=True, gc=False, tag_field="kind", tag="request"):
    """One HTTP request and the status of its response. It contains no secret, and each text has a size limit.

    Attributes:
        at: The Unix time at which the response began.
        host: The name of the host that answered, or of the gateway in a cluster without hosts.
        address: The client's IP address.
        domain: The host name that the client asked for.
        site: The prefix of the site that the request belongs to, such as `/shop/`, or "".
        bucket: The bucket of an S3 request, or "".
        path: The path and query, percent-encoded.
        key: The name of the access key that the request named, even if its secret was wrong, or "".
        reason: Why the request was refused or failed, or "".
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


class WarningEntry(Struct, frozen=True, gc=False, tag_field="kind", tag="warning"):
    """A warning or an error that a process of a host has logged. `node` is the name of that process."""

    at: float
    host: str
    node: str
    level: str
    text: str


Entry = RequestEntry | WarningEntry
