"""Decides whether an imported lifecycle rule explains a removal in dws. There is no I/O.

A rule takes the same steps as a client, so a removal counts as the rule's if the rule was due at that time.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from dws.protocol.messages import Revision
from dws.tenancy.lifecycle import Candidate, covers, current_due_at, noncurrent_due_at
from dws.tenancy.records import LifecycleRule

_ENDED_RULES_MAX: Final = 1000
#: The importing machine's clock may differ from the balancer's by this much.
_CLOCK_SKEW_S: Final = 900.0


class AppliedRule(NamedTuple):
    """A rule that an import enabled, with the Unix times of the bucket's first import and the rule's end."""

    rule: LifecycleRule
    first_import_at: float
    ended_at: float = 0.0


class Loss(NamedTuple):
    """What is still known about an imported version or delete marker that was removed in dws.

    Attributes:
        revision: Its times, if the bucket's history has them.
        candidate: Its size and tags, if they are known.
        is_marker: None if that is unknown.
        modified: Its date at the source, or 0.
    """

    revision: Revision | None
    candidate: Candidate | None
    is_marker: bool | None
    modified: float = 0.0


def with_rules(
    applied: Sequence[AppliedRule], rules: Sequence[LifecycleRule], first_import_at: float, now: float
) -> tuple[AppliedRule, ...]:
    """Return the applied rules of a bucket whose imported rules are now `rules`."""
    ended = [it._replace(ended_at=it.ended_at or now) for it in applied if it.rule not in rules]
    enabled = (AppliedRule(it, first_import_at) for it in rules if it.is_enabled)
    return (*ended[-_ENDED_RULES_MAX:], *enabled)


def explains(applied: AppliedRule, loss: Loss, now: float, *, was_newest: bool) -> bool:
    """Return True if a rule for the page's name can have caused a loss. In doubt it has, which keeps data."""
    rule, revision = applied.rule, loss.revision
    if loss.candidate and not covers(rule, loss.candidate):
        return False
    end = (applied.ended_at or now) + _CLOCK_SKEW_S
    if revision is None:
        earliest = max(applied.first_import_at, loss.modified)
        revision, lost_at = Revision(1, since=earliest, until=earliest), end
    elif was_newest and not loss.is_marker:
        lost_at = revision.until if revision.was_removed else 0.0
    else:
        lost_at = revision.dropped_at
    if not lost_at or (applied.ended_at and lost_at > end):
        return False
    if not was_newest:
        return noncurrent_due_at(rule, revision, rule.keep_noncurrent) <= lost_at
    may_be_lone_marker = rule.expire_markers and loss.is_marker is not False
    return may_be_lone_marker or current_due_at(rule, revision.since) <= lost_at
