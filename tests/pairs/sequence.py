"""Generates a sequence of operations from a seed, runs it, and checks the invariants after each step."""

import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from random import Random

from tests.access.upstream import running_upstream
from tests.pairs.cluster import Cluster
from tests.pairs.invariants import INVARIANTS
from tests.pairs.model import Model
from tests.pairs.operations import buckets, disasters, files, membership, previews, sites
from tests.pairs.step import Operation, Step

BUCKET_NAMES = ("shop", "blog")
OPERATIONS = [
    each
    for module in (files, sites, previews, buckets, disasters)
    for each in vars(module).values()
    if isinstance(each, Operation)
]
MEMBERSHIP_CHANGES = {it: it.weight for it in (membership.replace_server, membership.lower_and_raise_copies)}
MEMBERSHIP_CHANGE_SHARE = 0.04


def run_sequence(seed: int, step_count: int, directory: Path) -> None:
    """Print each step, and raise AssertionError at the first operation or invariant that fails."""
    random, model = Random(seed), Model()
    # Each sequence favours other operations, so that rare ones also meet each other (swarm testing).
    weights = {each: each.weight * random.choice((0.5, 1, 2)) for each in OPERATIONS}
    server_count = random.choice((2, 3))
    with running_upstream() as upstream, closing(Cluster(directory, server_count, upstream)) as cluster:
        print(f"seed {seed}: {len(cluster.servers)} web servers, with logs in {directory}")
        cluster.start()
        cluster.admin.add_domain("*.preview.test", previews=True)
        for number in range(step_count):
            is_setup = number < len(BUCKET_NAMES)
            name = BUCKET_NAMES[number] if is_setup else random.choices(BUCKET_NAMES, (3, 1))[0]
            step = Step(number, cluster, model, name, Random(random.random()))
            take(step, buckets.create_bucket if is_setup else draw(step, weights))
            # These changes leave the model as it is, so one check covers both operations.
            if cluster.is_healthy and step.random.random() < MEMBERSHIP_CHANGE_SHARE:
                step.notes.clear()
                take(step, draw(step, MEMBERSHIP_CHANGES))
            check(step)


def draw(step: Step, weights: dict[Operation, float]) -> Operation:
    possible = [each for each in weights if all(holds(step) for holds in each.preconditions)]
    return step.random.choices(possible, [weights[each] for each in possible])[0]


def take(step: Step, operation: Operation) -> None:
    try:
        with blamed_on(step, operation.run.__name__):
            operation.run(step)
    finally:
        print(f"{step.number:3} {step.bucket_name}: {operation.run.__name__}", *step.notes, flush=True)


def check(step: Step) -> None:
    for invariant in INVARIANTS:
        with blamed_on(step, invariant.__name__):
            invariant(step.cluster, step.model)
    for bucket in step.model.buckets.values():
        bucket.record_moment(step.number, time.time())


@contextmanager
def blamed_on(step: Step, name: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        raise AssertionError(f"step {step.number}, {name}: {error}") from error
