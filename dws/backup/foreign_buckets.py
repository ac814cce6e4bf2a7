"""Finds the buckets of a cluster that share only their name with a bucket in a backup.

A restore must not hand one customer's pages to another, nor give the first one's keys and domains access to
the second one's pages.
"""

from collections.abc import Iterable
from itertools import chain

from dws.backup.restore_plan import RestoreJob
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.tenancy.config import DEFAULTS, ClusterConfig, top_folder
from dws.tenancy.records import ROOT, Setting
from dws.tenancy.records.registry import covered_prefixes


def folders_opened_by(setting: Setting | None) -> set[str]:
    """Return the top-level folders that a record applies to."""
    return set(map(top_folder, covered_prefixes(setting)))


def foreign_buckets(job: RestoreJob, saved: ClusterConfig, live: ClusterConfig) -> set[str]:
    """Return the names of the cluster's buckets that are not the backup's bucket or folder of that name."""
    is_same_cluster = job.archive.cluster(job.backup) == job.status.cluster.hex()
    foreign, doubtful = set(), set()
    for name in live.buckets.keys() - {ROOT, *job.merged_buckets}:
        ours, theirs = saved.buckets.get(name, DEFAULTS), live.buckets[name]
        if theirs.name_reused_at > ours.name_reused_at:
            foreign.add(name)
        elif theirs.removed_at and not ours.removed_at:
            doubtful.add(name)
        elif theirs.created_at != ours.created_at:
            # Another cluster, or a release without lineages, may have given the name to anybody.
            if not is_same_cluster or (name in saved.buckets and theirs.lineage is None):
                doubtful.add(name)
    return foreign | _used_by_others(job, doubtful, saved, live)


def _used_by_others(job: RestoreJob, names: set[str], saved: ClusterConfig, live: ClusterConfig) -> set[str]:
    """Return the buckets that have keys, domains or pages, but none that the backup has too."""

    def users(config: ClusterConfig) -> set[tuple[str, str]]:
        settings: Iterable[tuple[str, Setting]] = chain(config.keys.items(), config.domains.items())
        found = ((folder, user) for user, it in settings for folder in folders_opened_by(it) & names)
        return {(folder, user) for folder, user in found if live.bucket(folder)}

    shared = {folder for folder, _ in users(live) & users(saved)}
    used = {folder for folder, _ in users(live)}
    # A restore keeps the modification time. Two customers may well have files with the same content.
    samples = {
        (record.name, record.digest.hex(), record.modified)
        for name in names - used
        for record in job.client.listing(f"/{name}/", limit=LIST_MAX_ENTRIES).records
    }
    used.update(top_folder(name) for name, _, _ in samples)
    for entry in job.archive.versions(job.backup) if samples else ():
        if (entry.name, entry.digest, entry.modified) in samples:
            shared.add(top_folder(entry.name))
    return used - shared
