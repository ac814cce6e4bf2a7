"""What `dws doctor` has seen of a cluster, and what its rules (diagnosis.py) make of that.

A *problem* wants somebody to act, or to wait for something that is named. A
*notice* is worth knowing and changes no verdict.
"""

from typing import Literal

from msgspec import Struct

from dws.messages import ClusterStatus


class Finding(Struct):
    """where: a server's, balancer's, app's or page's name, two servers' joined by "and", or "cluster",
    "balancer" or "balancers"."""

    level: Literal["problem", "notice"]
    code: str
    where: str
    text: str
    next: str


class Answer(Struct):
    """What one server's endpoints said when they were asked from here. fault, http_fault: why there was no
    answer; empty if there was. files, files_max: its open file descriptors; 0: not told. clock_s: its clock
    ahead of ours; None: not told. certificate_s: until its certificate ends, if it shows one that is valid;
    certificate_fault: why it is not. counters: the server's counters. rejects_key: it gave no answer because
    it does not accept the key that the balancer accepts."""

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
    """`later` is the status a moment after `status`, so that what still happens shows. answers: by server
    number. balancer: the endpoint that was asked, or several with commas; empty: not told. keyed: whether it
    took a key. hidden: prefix of an app → a page below it. relay: the balancer that passed on what was asked,
    since the one that leads was not reached. clock_s: of the one that leads, as of an Answer. of_sites: what
    is wrong with their `_headers` and `_redirects`."""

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
        """The balancer whose word the status is; of several that one tells of itself first."""
        return self.later.balancers[0].name if self.later.balancers else "balancer"


def problem(code: str, where: str, text: str, step: str) -> Finding:
    return Finding("problem", code, where, text, step)


def notice(code: str, where: str, text: str, step: str) -> Finding:
    return Finding("notice", code, where, text, step)
