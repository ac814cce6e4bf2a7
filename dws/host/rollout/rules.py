"""When a host restarts its nodes for changed settings. There is no I/O.

A host claims the roster's turn, tries the new values, and releases the turn when its nodes are back. If they
do not come back, it returns to its old values and keeps the turn, which stops the change. A host that dies in
its turn stops the change too. A host that was down already claims nothing, so nobody waits for it.
"""

from collections.abc import Mapping
from math import inf
from typing import Final

from msgspec import Struct

from dws.host.report import NodeReport, RolloutReport
from dws.host.roster import Roster, Turn
from dws.host.shared_settings import PRIVATE, changed_keys, digest_of, is_read_by, name_of

#: How long restarted nodes must work before the next host may restart.
STEADY_S: Final = 3.0
#: How long restarted nodes may take to come back. A balancer may have a large catalog to load.
RETURN_S: Final = 180.0
#: How long a host with a failing node lets healthy hosts go first.
PATIENCE_S: Final = 20.0
_EXITS_MAX: Final = 2

REMEDY: Final = "Set the old value again with `dws config set`, or remove the cause and repeat the change"


class Observation(Struct, frozen=True):
    """The input of one step.

    Attributes:
        nodes: This host's nodes, after the agent has matched them to `Rollout.settings`.
        holder: The report of another host that has the turn, or None if it does not answer.
    """

    roster: Roster
    nodes: tuple[NodeReport, ...] = ()
    holder: RolloutReport | None = None


class _Trial(Struct):
    settings: dict[str, str]
    started_at: float
    troubled_at: float


class Rollout:
    """One host's part in a change. The caller saves `proven`, the last settings with which the nodes ran."""

    def __init__(self, host_id: str, proven: Mapping[str, str], roster: Roster, now: float) -> None:
        self._host_id = host_id
        self.proven = _with_private(proven, roster.settings)
        self._trial: _Trial | None = None
        self._failure = self._failed_digest = ""
        self._waiting_since = inf
        #: The nodes that failed before the turn, and so say nothing about the new values.
        self._excused: set[tuple[str, str]] = set()
        if self._has_turn(roster) and changed_keys(self.proven, roster.settings):
            self._trial = _Trial(roster.settings, now, now)

    @property
    def settings(self) -> dict[str, str]:
        """The settings with which the nodes should run now."""
        return self._trial.settings if self._trial else self.proven

    def is_idle(self, roster: Roster) -> bool:
        """Return True if a step needs nothing but the roster."""
        return not (self._trial or self._has_turn(roster) or changed_keys(self.proven, roster.settings))

    def step(self, seen: Observation, now: float) -> Turn | None:
        """Return the turn that the roster should have. Store it only if the roster is still as observed."""
        roster = seen.roster
        own, has_turn = Turn(self._host_id, digest_of(roster.settings)), self._has_turn(roster)
        if not has_turn or self._failed_digest != own.digest:
            self._failure = ""
        if self._failure or self.is_idle(roster):
            self._waiting_since, self._excused = inf, set()
            return roster.turn
        if any(node.is_preparing and node.exits < _EXITS_MAX for node in seen.nodes):
            # Both a new trial and the failure of the current one would interrupt the node's work.
            if self._trial:
                self._trial.started_at = self._trial.troubled_at = now
            return roster.turn
        self._waiting_since = min(self._waiting_since, now)
        if has_turn and changed_keys(self.settings, roster.settings):
            self._trial, self._waiting_since = _Trial(roster.settings, now, now), now
            return own
        if self._trial:
            self._judge(self._trial, seen.nodes, now)
            return own if has_turn else roster.turn
        troubled = {(node.role, node.name) for node in seen.nodes if node.problem}
        if troubled and now < self._waiting_since + PATIENCE_S:
            return roster.turn
        if has_turn:
            return None
        self._excused = troubled
        return own if _is_free(seen) else roster.turn

    def report(self, seen: Observation) -> RolloutReport:
        roster = seen.roster
        keys = {*changed_keys(self.proven, roster.settings), *changed_keys(self.settings, roster.settings)}
        pending, problem = tuple(sorted(keys)), ""
        names = ", ".join(map(name_of, pending))
        if self._failure:
            outcome = f" It uses the old value of {names} again." if pending else ""
            problem = f"a node failed with the new settings ({self._failure}).{outcome} {REMEDY}"
        elif pending and not self._has_turn(roster) and (cause := stop_cause(roster, seen.holder)):
            problem = f"it keeps the old value of {names}, because {cause}"
            if PRIVATE in pending:
                problem += ". Files below new private prefixes may still be public"
        return RolloutReport(digest_of(roster.settings), pending, self._failure, problem)

    def _has_turn(self, roster: Roster) -> bool:
        return roster.turn is not None and roster.turn.host_id == self._host_id

    def _judge(self, trial: _Trial, nodes: tuple[NodeReport, ...], now: float) -> None:
        keys = changed_keys(self.proven, trial.settings)
        restarted = [node for node in nodes if any(is_read_by(node.role, key) for key in keys)]
        troubled = [it for it in restarted if it.problem and (it.role, it.name) not in self._excused]
        if not troubled:
            if not restarted or now >= trial.troubled_at + STEADY_S:
                self.proven, self._trial = trial.settings, None
            return
        trial.troubled_at = now
        worst = max(troubled, key=lambda node: node.exits)
        if worst.exits >= _EXITS_MAX or now >= trial.started_at + RETURN_S:
            self._failure = f"{worst.role} {worst.name}: {worst.problem}"
            self._failed_digest = digest_of(trial.settings)
            self.proven, self._trial = _with_private(self.proven, trial.settings), None


def stop_cause(roster: Roster, report: RolloutReport | None) -> str:
    """Return why the change has stopped, or "". `report` is from the host with the turn, if it answers."""
    turn = roster.turn
    if turn is None or turn.digest != digest_of(roster.settings) or not (host := roster.host(turn.host_id)):
        return ""
    if report is None:
        return f"{host.name} has not answered since it began to apply the change"
    return f"{host.name} failed with the change" if report.failure and report.digest == turn.digest else ""


def _is_free(seen: Observation) -> bool:
    """Return True if nobody has the turn, or only a host that was lost during an earlier change."""
    roster, turn = seen.roster, seen.roster.turn
    if turn is None or roster.host(turn.host_id) is None:
        return True
    return seen.holder is None and turn.digest != digest_of(roster.settings)


def _with_private(settings: Mapping[str, str], wanted: Mapping[str, str]) -> dict[str, str]:
    """Return the settings with the wanted `private`, so that no start and no fallback reopens a prefix."""
    kept = {key: text for key, text in settings.items() if key != PRIVATE}
    return kept | ({PRIVATE: wanted[PRIVATE]} if wanted.get(PRIVATE) else {})
