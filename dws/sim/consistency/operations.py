"""Records of client operations for the linearizability checker.

They hold only what clients observe, so the simulator, fault drills and hand-written tests can all use them.
"""

from typing import Final, Literal

from msgspec import Struct

from dws.errors import DwsError

OK: Final = "ok"
FAILED: Final = "failed"
UNKNOWN: Final = "unknown"


class BadHistory(DwsError):
    """A history contains a malformed operation. The message names the operation and the problem."""

    code = "bad-history"


class HistoryOp(Struct, array_like=True, frozen=True):
    """One operation by one client. Times are in seconds, on a clock shared by all clients of the history.

    Attributes:
        outcome: "ok", "failed" (reported to have had no effect), or "unknown" (it may take effect at any
            time, and returned_s is None).
        reads: Page name → version visible when the operation took effect. This covers the results of a get,
            the conditions of an accepted put, and pages that a put skipped as unchanged.
        writes: Page name → version that the operation made visible, or 0 for a removal.
        unlike: The conditions of an operation that was rejected with a conflict. At least one of these pages
            had a different version at that time.
        died_s: The time at which the client died without a response, or None.
    """

    kind: Literal["get", "put", "remove"]
    client: str
    invoked_s: float
    returned_s: float | None
    outcome: Literal["ok", "failed", "unknown"]
    reads: dict[str, int] = {}
    writes: dict[str, int] = {}
    unlike: dict[str, int] = {}
    died_s: float | None = None

    def __str__(self) -> str:
        until = "…" if self.returned_s is None else f"{self.returned_s:.4f}"
        parts = [f"{self.client} {self.kind} [{self.invoked_s:.4f}, {until}] {self.outcome}"]
        for what, pages in (("read", self.reads), ("wrote", self.writes), ("conflict on", self.unlike)):
            if pages:
                parts.append(what + " " + ", ".join(f"{name}={pages[name]}" for name in sorted(pages)))
        if self.died_s is not None:
            parts.append(f"died {self.died_s:.4f}")
        return "; ".join(parts)


def validate(operation: HistoryOp, where: str) -> None:
    """Raise BadHistory if the operation's fields are inconsistent."""
    if operation.outcome != UNKNOWN and operation.returned_s is None:
        raise BadHistory(f"{where}: an operation with a known outcome needs a return time: {operation}")
    versions = (*operation.reads.values(), *operation.writes.values(), *operation.unlike.values())
    if min(versions, default=0) < 0:
        raise BadHistory(f"{where}: versions must not be negative: {operation}")
    if operation.returned_s is not None and operation.returned_s < operation.invoked_s:
        raise BadHistory(f"{where}: the operation returned before it was invoked: {operation}")
