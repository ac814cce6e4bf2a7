"""The record of a run: its plan and what was measured, from which every conclusion can be drawn again.

What lives here: the fields of a report other than its summary. What must not: conclusions (analysis, doubt),
JSON (report).
"""

from typing import Literal

from msgspec import Struct

from loadgen.measured import BookEntry, ClientResult, Machine, NodeUse
from loadgen.plan import Plan

Target = Literal["cluster", "server", "service"]
By = Literal["cluster", "generator", "threads", "machine", "rate", "short", "nodes", "nothing"]


class Limit(Struct):
    """What the run was limited `by`; `because`, in words. A capacity is what the cluster limited."""

    by: By
    because: list[str]

    @property
    def is_capacity(self) -> bool:
        return self.by == "cluster"


class Check(Struct, frozen=True):
    """A threshold, as it was given, and what came of it. `said`: the figure, or why there is none.

    must: if not set, missing it is told, and is no failure.
    """

    text: str
    passed: bool
    said: str = ""
    must: bool = True

    @property
    def failed(self) -> bool:
        return self.must and not self.passed


class Baseline(Struct, frozen=True):
    """The figures of another run that this one is measured against; `caveats`: what keeps the two apart."""

    name: str
    requests_per_s: float
    pages_per_s: float
    bytes_per_s: float
    caveats: list[str] = []


class RunRecord(Struct):
    started: str
    """UTC, ISO 8601."""
    made_by: str
    plan: Plan
    pages: int
    """How many pages downloads chose from."""
    servers: list[str]
    """The web servers that were alive at the start."""
    interrupted: bool
    clients: list[ClientResult]
    prefix: str = ""
    """Where uploads went."""
    http: str = ""
    """The URL that was asked, instead of the balancer and the web servers by ZeroMQ."""
    target: Target = "cluster"
    """What the load was made on: `server` is any HTTP server, `service` what a scenario of one's own asks."""
    scenario: str = ""
    """Of a service: the scenario that asked it."""
    nodes: list[NodeUse] = []
    book: list[BookEntry] = []
    machine: Machine | None = None
    command: list[str] = []
    """What to type to run it again."""
    generator_cpu_share: float = 0.0
    """The busiest client process's CPU time over the time it took: 1 is a whole core."""
    machine_cpu_share: float = 0.0
    """Of all cores of the generator's machine, with whatever ran there: 1 is never idle, 0 not known."""
    warmup_s: float = 0.0
    """Load that came before the start and is counted nowhere."""
    baseline: Baseline | None = None
    checks: list[Check] = []
    merged: list[str] = []
    """The hosts' reports that this one is made of."""
    doubts: list[Limit] = []
    """What those of them were limited by that measured no capacity."""

    @property
    def is_paced(self) -> bool:
        """Whether its users waited on purpose: by the plan, or within a scenario."""
        return self.plan.is_paced or any(client.thought_s for client in self.clients)
