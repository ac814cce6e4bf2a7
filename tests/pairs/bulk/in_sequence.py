"""Kills a bulk change within a random sequence, where it meets locks, apps and failed or full disks."""

from collections.abc import Sequence

from tests.pairs.bulk.paced import PacedChange, continuation, reported_change
from tests.pairs.invariants import nothing_is_exposed
from tests.pairs.step import Step

WRITES_MAX = 8


def kill_and_continue(step: Step, *arguments: object, exit_codes: Sequence[int] = (0,)) -> None:
    """Run a `dws` command with one interruption. The model must allow every state on its way.

    Afterwards, the model allows only what the caller goes on to expect.
    """
    cluster, command = step.cluster, ("dws", *arguments)
    with PacedChange(cluster, command) as change:
        change.advance(step.pick("killed_after", range(WRITES_MAX)))
        if not change.event:
            change.finish(exit_codes=exit_codes)
    if change.event:
        nothing_is_exposed(cluster, step.model)
        # A change of one batch has no record, and neither has one that cannot store it.
        if cluster.admin.bulk_changes() or (change.writes and cluster.accepts_uploads):
            command = continuation(reported_change(cluster), command)
        with PacedChange(cluster, command) as rest:
            rest.finish(exit_codes=exit_codes)
    for bucket in step.model.buckets.values():
        bucket.alternatives.clear()
