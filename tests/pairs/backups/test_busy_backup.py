"""A fixed sequence in which everything that a backup has listed changes before it is downloaded."""

from itertools import count, cycle, product
from pathlib import Path
from random import Random

import pytest

from tests.pairs.backups.paced_requests import DOWNLOAD
from tests.pairs.model import Model, Way
from tests.pairs.operations import buckets, disasters, files, sites
from tests.pairs.sequence import BUCKET_NAMES, check, prepared_cluster, take
from tests.pairs.step import Operation, Step

BEFORE = (files.put, files.put_with_password, sites.deploy)
MEANWHILE = (files.put_with_password, files.remove, sites.deploy, sites.add_domain)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_backup_of_busy_buckets_restores_the_state_after_one_step(seed: int, tmp_path: Path) -> None:
    model, random, numbers = Model(protections=cycle([("members/", Way.HEADERS)])), Random(seed), count()
    with_history, without_history = BUCKET_NAMES

    def run(name: str, operation: Operation) -> Step:
        step = Step(next(numbers), cluster, model, name, random)
        if name not in model.buckets or all(holds(step) for holds in operation.preconditions):
            take(step, operation, uses_tunnel=False)
        return step

    with prepared_cluster(tmp_path, disks=2, is_private=False) as cluster:
        for name, operation in product(BUCKET_NAMES, (buckets.create_bucket, *BEFORE)):
            run(name, operation)
        run(with_history, buckets.turn_history_on)
        run(without_history, buckets.turn_history_off)
        for operation in (buckets.enable_versioning, files.put_with_password, files.put_with_password):
            run(with_history, operation)
        check(start := run(with_history, disasters.back_up))
        assert "--without-versions" not in start.notes
        names, has_downloaded = cycle(BUCKET_NAMES), False
        while backup := cluster.backup:
            if backup.event == DOWNLOAD and not has_downloaded:
                has_downloaded = True
                for name, operation in product(BUCKET_NAMES, MEANWHILE):
                    run(name, operation)
                cluster.kill_balancer()
                cluster.await_unclaimed_garbage()
            run(name := next(names), buckets.replace_key)
            backup.proceed(run(name, files.put).number, requests=1)
        assert has_downloaded
        check(run(with_history, disasters.restore_into_new_cluster))
