"""Operations on the whole cluster: failed and full disks, new hosts, rebuilds, backups and restores."""

import json
from copy import deepcopy
from pathlib import Path

import dws
from dws.balancer.recovery.closure import CLOSED
from dws.cli import exits
from tests.pairs.backups.running import RunningBackup
from tests.pairs.bulk.in_sequence import kill_and_continue
from tests.pairs.cluster import COPIES
from tests.pairs.invariants import nothing_is_exposed, only_public_sites_stay_up
from tests.pairs.model import PLAIN_FILES, PREVIEW, RELEASE_PAGE
from tests.pairs.readers import listed_ids
from tests.pairs.step import Step, accepts_uploads, operation
from tests.support.waiting import until


def is_healthy(step: Step) -> bool:
    return step.cluster.is_healthy


def no_backup_runs(step: Step) -> bool:
    return step.cluster.backup is None


def has_backup(step: Step) -> bool:
    return bool(step.model.backup) and no_backup_runs(step)


def open_buckets(step: Step) -> set[str]:
    return {it.name for it in step.cluster.admin.buckets() if it.settings and not it.settings.removed_at}


def backups(step: Step) -> Path:
    return step.cluster.directory / ("encrypted-backups" if step.model.is_backup_encrypted else "backups")


@operation(1.5, is_healthy)
def fail_disk(step: Step) -> None:
    """Only a healthy cluster is sure to have a second copy of everything."""
    step.cluster.fail_disks([step.pick("disk", step.cluster.disks)])


@operation(10, lambda step: step.cluster.failed_disks)
def bring_disk_back(step: Step) -> None:
    step.cluster.bring_disks_back()


@operation(1, is_healthy, no_backup_runs)
def replace_disk(step: Step) -> None:
    """Repair does not copy the removed versions that a running backup still needs."""
    step.cluster.replace_disk(step.pick("disk", step.cluster.disks))


@operation(1)
def accept_losses(step: Step) -> None:
    """No sequence loses the last copy of a file, so this must remove none, even while disks are away."""
    result = step.cluster.command("lost", "accept", "--yes", "--json", check=False)
    if step.cluster.failed_disks:
        assert "dws node forget" in result.stderr, result.output
    else:
        assert not (result.exit_code or json.loads(result.stdout)["files"]), result.output


@operation(0.7, is_healthy)
def add_and_remove_host(step: Step) -> None:
    step.cluster.add_and_remove_host()


@operation(0.5, is_healthy)
def lower_and_raise_copies(step: Step) -> None:
    step.cluster.change_copies(1)
    step.cluster.change_copies(COPIES)


@operation(1.5, lambda step: not step.cluster.is_full, no_backup_runs)
def fill_disks(step: Step) -> None:
    """Each site must still be able to switch to an earlier release, and back."""
    step.cluster.set_full(True)
    for bucket in step.model.buckets.values():
        site = dws.Site(step.cluster.admin, bucket.folder)
        numbers = {release.state: release.number for release in site.releases() if release.message}
        if {"earlier", "shown"} <= numbers.keys():
            site.rollback(numbers["earlier"], keep_passwords=False)
            site.release(numbers["shown"], allow_public=True, allow_losses=True)


@operation(10, lambda step: step.cluster.is_full)
def free_disks(step: Step) -> None:
    step.cluster.set_full(False)


@operation(0.5, is_healthy)
def kill_balancer(step: Step) -> None:
    """The balancer hangs first, so visitors get the last known state. A changed setting restarts it again."""
    step.cluster.host.nodes()["balancer"].suspend()
    only_public_sites_stay_up(step.cluster, step.model)
    step.cluster.kill_balancer()
    step.cluster.command("config", "set", f"default_history={7 * 86_400 + step.number}s")


@operation(1.5, is_healthy, no_backup_runs)
def rebuild(step: Step) -> None:
    """Rebuild the catalog, perhaps before all web servers are up.

    A rebuild forgets removals and undos, so a confirmed path may have any content that was stored there.
    """
    cluster, buckets = step.cluster, step.model.buckets.values()

    def versions() -> set[tuple[str, int]]:
        return {each for it in buckets for each in cluster.versions(it.folder).keys() - it.inherited}

    for bucket in buckets:
        bucket.history_from = step.number
        for content in bucket.acknowledged - bucket.drafts:
            bucket.allow(content.path, content)
        for path, content in bucket.moved:
            bucket.allow(path, content)
        for content in (None, *bucket.acknowledged.intersection(bucket.links)):
            bucket.allow(PREVIEW, content)
    cluster.await_garbage_collection()
    before = versions()
    cluster.fail_disks(cluster.disks[: step.pick("late_disks", range(len(cluster.disks)))])
    cluster.rebuild()
    nothing_is_exposed(cluster, step.model)
    cluster.bring_disks_back()
    until(lambda: before <= versions() and cluster.admin.status().closed != CLOSED, "all versions to be back")

    def stays_open() -> bool:
        cluster.command("bucket", "confirm", "/")
        # A late server's files close their folders again, and are garbage until they are added.
        return not ((status := cluster.admin.status()).garbage or status.closed)

    until(stays_open, "all folders to be open")


@operation(2.5, no_backup_runs)
def back_up(step: Step) -> None:
    """Start a backup, which continues during the next steps.

    Two in three backups have older versions. Four in five are encrypted. Each deletes its predecessor, with
    which it shares content.

    Only a new cluster takes a directory over, so no other event may lock a cluster out of its backups.
    """
    cluster, flags = step.cluster, ["--keep", "1", "--force-prune"]
    step.model.is_backup_encrypted = step.number % 5 < 4
    if step.model.is_backup_encrypted:
        cluster.command("backup-key", "--existing", "--replace")
    else:
        flags.append("--no-encrypt")
    if not step.number % 3:
        flags.append("--without-versions")
    last_writer, cluster_id = backups(step).with_suffix(".writer"), cluster.admin.status().cluster
    if last_writer.exists() and last_writer.read_bytes() != cluster_id:
        flags += ["--take-over", "--yes"]
    last_writer.write_bytes(cluster_id)
    step.notes += flags
    cluster.start_backup(RunningBackup(cluster, step.model, backups(step), flags))


@operation(3, has_backup, accepts_uploads)
def restore(step: Step) -> None:
    """A restore brings back files, but changes no setting and gives nothing to a later customer."""
    overwrites = step.flip("overwrite")
    flags = ["--overwrite"] if overwrites else []
    for name, saved in step.model.backup.buckets.items():
        for path in (*saved.files, RELEASE_PAGE):
            step.model.buckets[name].allow(path, saved.files.get(path))
    kill_and_continue(step, "restore", backups(step), *flags, exit_codes=(exits.OK, exits.CONFLICT))
    for name, saved in step.model.backup.buckets.items():
        bucket = step.model.buckets[name]
        if bucket.customer != saved.customer:
            continue
        if bucket.is_removed:  # a restore reopens the bucket if it brings back any of its pages
            bucket.is_removed = name not in open_buckets(step)
        is_more_open = bucket.is_public > saved.is_public or bucket.has_domain > saved.has_domain
        is_more_open |= bucket.guards_all_by_file and RELEASE_PAGE in bucket.files
        update = bucket.allow if is_more_open else bucket.expect
        # Only a site without a list of releases is sure to get the saved list. A preview creates one.
        uncertain = {PREVIEW, RELEASE_PAGE} if bucket.links and not overwrites else {PREVIEW}
        if overwrites and bucket.files.get(PREVIEW) == saved.files.get(RELEASE_PAGE):
            bucket.allow(PREVIEW, None)  # the restore repeats an activation that was undone
        if overwrites and saved.links and RELEASE_PAGE not in saved.files:
            bucket.allow(RELEASE_PAGE, None)  # the first preview made a release of the plain files
        would_publish = bucket.serves_plain_files and not (saved.has_visitors or RELEASE_PAGE in saved.files)
        for path, content in saved.files.items():
            if would_publish and path in PLAIN_FILES:
                continue
            if path in uncertain and path not in bucket.files:
                bucket.allow(path, content)
            elif path != PREVIEW and (overwrites or path not in bucket.files):
                update(path, content)


@operation(1.5, has_backup)
def restore_into_new_cluster(step: Step) -> None:
    model = step.model
    step.cluster.recover(backups(step), model.backup_name)
    model.buckets, model.stolen_key = deepcopy(model.backup.buckets), model.backup.stolen_key
    for bucket in model.buckets.values():
        bucket.history_from, bucket.inherited = step.number, set()
    saved = model.backup.saved_ids
    restored = [it for it in listed_ids(step.cluster, model) if it in saved]
    assert restored == saved, f"the recovery has brought back the versions {restored}, not {saved}"
