"""Generates a sequence of operations from a seed, runs it, and checks the invariants after each step."""

import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from itertools import cycle
from pathlib import Path
from random import Random

from tests.access.upstream import running_upstream
from tests.pairs.cluster import FaultyCluster
from tests.pairs.invariants import INVARIANTS
from tests.pairs.model import AREAS, TYPO_PAGE, Model, Way
from tests.pairs.operations import buckets, disasters, files, imports, previews, sites
from tests.pairs.step import Operation, Step
from tests.support.launcher.launch import launch

BUCKET_NAMES = ("shop", "blog")
OPERATIONS = [
    each
    for module in (files, sites, previews, buckets, disasters, imports)
    for each in vars(module).values()
    if isinstance(each, Operation)
]
#: Faults and backups happen on the host. The other operations use the tunnel half of the time.
ON_HOST = {each for each in OPERATIONS if each.run.__module__ == disasters.__name__}
STEPS_MIN = 80
STEPS_MAX = 400
#: The most requests that a running backup makes between two steps.
BACKUP_REQUESTS_MAX = 8
#: The weight of an operation that has not run yet doubles after this many steps.
DOUBLING_STEPS = 15
#: While an operation has not run and cannot run, the one that makes it possible is favoured in its place.
ENABLED_BY = {
    buckets.create_bucket: buckets.remove_bucket,
    buckets.make_private: buckets.make_public,
    buckets.make_public: buckets.make_private,
    buckets.turn_history_off: buckets.turn_history_on,
    buckets.turn_history_on: buckets.turn_history_off,
    disasters.bring_disk_back: disasters.fail_disk,
    disasters.free_disks: disasters.fill_disks,
    files.undo: buckets.turn_history_on,
    previews.activate_preview: previews.deploy_preview,
    previews.remove_preview: previews.deploy_preview,
    sites.add_and_withdraw_file: sites.deploy,
    sites.edit: sites.deploy,
    sites.prune_releases: sites.deploy,
    sites.remove_domain: sites.add_domain,
    sites.rollback: sites.deploy,
    sites.set_and_remove_password: sites.add_domain,
}


def run_sequence(seed: int, directory: Path) -> None:
    """Run every operation at least once. Print each step, and raise AssertionError at the first failure."""
    random, model, unused = Random(seed), Model(), set(OPERATIONS)
    # Each sequence favours other operations, so that rare ones also meet each other (swarm testing).
    weights = {each: each.weight * random.choice((0.5, 1, 2)) for each in OPERATIONS}
    options = {"disks": random.choice((2, 3)), "is_private": bool(seed % 2)}
    # Consecutive customers differ in both, and six of them cover all pairs.
    areas, ways = (cycle(random.sample(list(each), len(each))) for each in (AREAS, Way))
    model.protections = zip(areas, ways, strict=True)
    print(f"seed {seed}: {options}, with logs in {directory}")
    with prepared_cluster(directory, **options) as cluster:
        transports = Random(f"transports {seed}")
        for number in range(STEPS_MAX):
            is_setup = number < len(BUCKET_NAMES)
            name = BUCKET_NAMES[number] if is_setup else random.choices(BUCKET_NAMES, (3, 1))[0]
            step = Step(number, cluster, model, name, Random(random.random()))
            if is_setup:
                operation = buckets.create_bucket
            else:
                operation = draw(step, weights, unused)
                unused.discard(operation)
            take(step, operation, uses_tunnel=transports.random() < 0.5 and operation not in ON_HOST)
            check(step)
            if cluster.backup:
                with blamed_on(step, "the running backup"):
                    cluster.backup.proceed(number, step.random.randint(1, BACKUP_REQUESTS_MAX))
            if number >= STEPS_MIN and not (unused or cluster.backup):
                break
    assert not unused, f"these operations never ran: {sorted(each.run.__name__ for each in unused)}"


@contextmanager
def prepared_cluster(directory: Path, **options: object) -> Iterator[FaultyCluster]:
    with (
        running_upstream() as upstream,
        launch(directory, layout=FaultyCluster, upstream=upstream, **options) as cluster,
    ):
        cluster.admin.add_domain("*.preview.test", previews=True)
        cluster.admin.put({TYPO_PAGE: b"dump"})
        cluster.laptop.ping()  # creates its access key before the first backup
        yield cluster


def draw(step: Step, weights: dict[Operation, float], unused: set[Operation]) -> Operation:
    possible = [each for each in weights if all(holds(step) for holds in each.preconditions)]
    favoured = {each if each in possible else ENABLED_BY.get(each) for each in unused}
    boost = 2 ** (step.number / DOUBLING_STEPS)
    chances = [weights[each] * (boost if each in favoured else 1) for each in possible]
    return step.random.choices(possible, chances)[0]


def take(step: Step, operation: Operation, *, uses_tunnel: bool) -> None:
    step.notes += ["(tunnel)"] * uses_tunnel
    transport = step.cluster.managed_from_laptop if uses_tunnel else nullcontext
    try:
        with blamed_on(step, operation.run.__name__), transport():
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
