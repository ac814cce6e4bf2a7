"""The inputs and outputs of the `dws doctor` rules.

A *problem* requires the operator to act or to wait. A *notice* is informational; the cluster stays healthy.
"""

from collections.abc import Sequence
from typing import Literal

from msgspec import Struct

from dws.protocol.messages import ClusterStatus


class Finding(Struct):
    """A problem or notice from `dws doctor`, with its suggested remedy in `next`.

    `where` names a host, node, page, bucket, access key or domain, or two servers joined by "and".
    It can also be "cluster", "etcd", "balancer" or "balancers".
    """

    level: Literal["problem", "notice"]
    code: str
    where: str
    text: str
    next: str


class Diagnosis(Struct):
    """The result of all checks, as `dws doctor --json` prints it."""

    healthy: bool
    problems: list[Finding]
    notices: list[Finding]


class ServerProbe(Struct):
    """The result of probing one web server from the host that runs `dws doctor`."""

    error: str = ""  # why the ZeroMQ endpoint did not reply; empty if it did
    http_error: str = ""  # why the HTTP endpoint did not respond; empty if it did
    files: int = 0  # open file descriptors; 0 if unknown
    files_max: int = 0  # file descriptor limit; 0 if unknown
    clock_s: float | None = None  # how far the server's clock is ahead of the local one; None if unknown
    certificate_s: float | None = None  # time until the TLS certificate expires, if it is valid
    certificate_error: str = ""  # why the TLS certificate is invalid
    counters: dict[str, float] = {}
    rejects_key: bool = False  # the server did not reply because it rejects a key that the balancer accepts


class Observations(Struct):
    """All the data that `dws doctor` collected about a cluster."""

    status: ClusterStatus
    later: ClusterStatus  # a second sample, taken shortly after `status`, to detect ongoing problems
    probes: dict[int, ServerProbe] = {}  # by server number
    balancer: str = ""  # the comma-separated balancer endpoints that were used; empty if unknown
    keyed: bool = False  # True if the client used a key
    hidden: dict[str, str] = {}  # maps an app's prefix to one page that the app hides
    relay: str = ""  # the balancer that forwarded the requests because the leader was unreachable
    clock_s: float | None = None  # how far the leader's clock is ahead of the local one
    site_findings: list[Finding] = []  # findings about sites and the configuration
    on_hosts: bool = False  # True if `dws host run` runs the cluster
    host_findings: Sequence[Finding] = ()

    @property
    def leader(self) -> str:
        """The name of the balancer that answered the doctor's status request."""
        return self.later.balancers[0].name if self.later.balancers else "balancer"


def problem(code: str, where: str, text: str, remedy: str) -> Finding:
    return Finding("problem", code, where, text, remedy)


def notice(code: str, where: str, text: str, remedy: str) -> Finding:
    return Finding("notice", code, where, text, remedy)


def is_unchecked(finding: Finding) -> bool:
    """Return True for a notice that a check could not run."""
    return finding.level == "notice" and finding.code.endswith(("-unchecked", "-unread"))
