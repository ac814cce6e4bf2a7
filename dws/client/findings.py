"""The inputs and outputs of the `dws doctor` rules.

A *problem* requires the operator to act or to wait. A *notice* is informational; the cluster stays healthy.
"""

from typing import Literal

from msgspec import Struct

from dws.messages import ClusterStatus


class Finding(Struct):
    """A problem or notice from `dws doctor`, with its suggested remedy in `next`.

    `where` names a server, balancer, app or page, or two servers joined by "and". It can also be "cluster",
    "balancer" or "balancers".
    """

    level: Literal["problem", "notice"]
    code: str
    where: str
    text: str
    next: str


class Answer(Struct):
    """The result of probing one web server from the host that runs `dws doctor`."""

    fault: str = ""
    http_fault: str = ""
    files: int = 0
    files_max: int = 0
    clock_s: float | None = None
    certificate_s: float | None = None
    certificate_fault: str = ""
    counters: dict[str, float] = {}
    rejects_key: bool = False


class Seen(Struct):
    """All the data that `dws doctor` collected about a cluster."""

    status: ClusterStatus
    later: ClusterStatus
    answers: dict[int, Answer] = {}
    balancer: str = ""
    keyed: bool = False
    hidden: dict[str, str] = {}
    relay: str = ""
    clock_s: float | None = None
    of_sites: list[Finding] = []

    @property
    def leader(self) -> str:
        """The name of the balancer that produced the status, which lists itself first."""
        return self.later.balancers[0].name if self.later.balancers else "balancer"


def problem(code: str, where: str, text: str, step: str) -> Finding:
    return Finding("problem", code, where, text, step)


def notice(code: str, where: str, text: str, step: str) -> Finding:
    return Finding("notice", code, where, text, step)
