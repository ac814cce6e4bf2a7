"""Object Lock and history in `dws backup` and `dws restore`.

Locked versions cannot be wiped, so each test uses its own bucket in a source and a target cluster.
"""

import json
import time
from collections.abc import Callable, Iterator
from io import BytesIO
from itertools import count, repeat
from pathlib import Path
from typing import Any

import pytest

from dws.backup.archive import Archive
from dws.backup.hiding import hide, reveal
from dws.backup.listing import listed_versions
from dws.backup.restore_plan import HIDING_USER
from dws.errors import Refused, TimedOut
from dws.protocol.limits import MIB
from dws.protocol.messages import COMPLIANCE, GOVERNANCE, ObjectLock
from dws.protocol.names import format_version
from dws.protocol.roles import WRITE
from dws.sdk.client import Client
from dws.sdk.inputs.sources import SizedStream
from dws.tenancy.history import PENDING
from dws.tenancy.records import ENABLED, SUSPENDED, LifecycleRule, LockSettings, bucket_page
from tests.cluster.actions import RELAXED, rebuild_catalog
from tests.cluster.backups.test_config_backup import dws, dws_json
from tests.support.launcher.launch import NodeCluster, launch

pytestmark = pytest.mark.slow

DAY_S = 86_400
SOON = float(int(time.time()) + DAY_S)
FIRM, SOFT = ObjectLock(COMPLIANCE, SOON), ObjectLock(GOVERNANCE, SOON + 5)
HELD = ObjectLock(legal_hold=True)
YEAR = LockSettings(COMPLIANCE, 365 * DAY_S)
LARGE = bytes(MIB + 1)
ONLY_LOCKED = "--without-versions"

#: By page name without the bucket, each version's content and lock, oldest first. None is a delete marker.
Versions = dict[str, list[tuple[bytes, ObjectLock | None] | None]]

WRITTEN: Versions = {
    "edited": [(b"1", FIRM), (b"unlocked", None), (LARGE, HELD), (b"3", SOFT)],
    "plain": [(b"plain", None)],
    "removed": [(b"a", SOFT), (b"b", FIRM), None],
    "twins": [(b"same", FIRM), (b"same", SOFT), (b"same", None)],
}
SAVED = WRITTEN | {"edited": [(b"1", FIRM), (LARGE, HELD), (b"3", SOFT)]}


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeCluster]:
    with launch(
        tmp_path_factory.mktemp("source"), layout=NodeCluster, webservers=1, copies=1, **RELAXED
    ) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeCluster]:
    directory = tmp_path_factory.mktemp("target")
    with launch(directory, layout=NodeCluster, webservers=1, keys=True, copies=1, **RELAXED) as cluster:
        yield cluster


@pytest.fixture
def old(source: NodeCluster) -> Iterator[Client]:
    with source.client() as client:
        yield client


@pytest.fixture
def new(target: NodeCluster) -> Iterator[Client]:
    with target.client() as client:
        yield client


def fill(client: Client, bucket: str, pages: Versions = WRITTEN) -> None:
    """Create a bucket with these versions, and then give it a longer default retention than theirs."""
    client.create_bucket(bucket, object_lock=LockSettings())
    for key, versions in pages.items():
        name = f"/{bucket}/{key}"
        for version in versions:
            if version is None:
                client.remove([name])
            else:
                locks = {name: version[1] or ObjectLock()}
                client.put({name: version[0]}, locks=locks, modified={name: 5.0})
    client.set_bucket(bucket, object_lock=YEAR)


def versions_in(client: Client, bucket: str) -> Versions:
    found: Versions = {}
    for page in listed_versions(client, f"/{bucket}/"):
        lock = None if page.revision.lock == ObjectLock() else page.revision.lock
        version = page.record and (client.get(page.name, version=page.version), lock)
        found.setdefault(page.name.split("/", 2)[2], []).insert(0, version)
    return found


def restore(cluster: NodeCluster, *arguments: str | Path, code: int = 0, **role: str) -> dict[str, int]:
    """Run `dws restore`, and return the counts of its actions that are not 0."""
    exit_code, report = dws_json(cluster, "restore", *arguments, **role)
    assert exit_code == code, report
    return {
        key: value
        for key, value in report.items()
        if value and isinstance(value, int) and not key.startswith(("locked_", "omitted_", "history"))
    }


def interrupting(call: Callable[..., object], writes: Iterator[int], last: int) -> Callable[..., object]:
    def write(*arguments: Any, **options: Any) -> object:
        result = call(*arguments, **options)
        if next(writes) == last:
            raise TimedOut("interrupted")
        return result

    return write


def test_backup_reports_omitted_and_locked_older_versions(
    cluster: Callable[..., NodeCluster], tmp_path: Path
) -> None:
    running, saved = cluster(webservers=1, copies=1), tmp_path / "saved"
    with running.client() as client:
        client.create_bucket("drafts")
        client.put({"/drafts/a": b"first"})
        client.put({"/drafts/a": b"second"})
        said = dws(running, "backup", saved, ONLY_LOCKED).stdout
        assert "does not include history; it leaves out 1 older version (5 B)" in said
        fill(client, "vault", {"a": [(b"old", FIRM), None]})
        client.remove(["/drafts/a"])
    expected = {
        "history": False, "locked_versions": 1, "locked_bytes": 3, "omitted_versions": 2, "omitted_bytes": 11,
    }  # fmt: skip
    reports = [dws_json(running, "backup", saved, ONLY_LOCKED)[1]]
    newest = "restore", saved, "--at", reports[0]["backup"]
    reports.append(dws_json(running, *newest)[1])
    manifests = [path.read_text().splitlines() for path in sorted((saved / "manifests").iterdir())]
    reports += dws_json(running, "restore", saved, "--list")[1][-1], json.loads(manifests[-1][-1])
    assert all(expected.items() <= report.items() for report in reports)
    assert [json.loads(lines[0])["dws_backup"] for lines in manifests] == [1, 2]
    assert " ".join(dws(running, "restore", saved, "--list").stdout.split()).endswith("1 (3 B) 2 (11 B)")
    assert "except for 1 locked older version (3 B)" in dws(running, *newest).stderr

    assert dws_json(running, "backup", saved, "--keep", "1", "--force-prune", ONLY_LOCKED)[1]["deleted"] == 2
    archive = Archive(saved)
    assert [archive.read(it.digest) for it in archive.versions(archive.chosen()) if it.lock] == [b"old"]


def test_a_new_cluster_gets_each_version_with_its_own_lock(
    source: NodeCluster, target: NodeCluster, old: Client, new: Client, tmp_path: Path
) -> None:
    fill(old, "exact")
    rules = (LifecycleRule(expire_at=1, tags=(("k", "v"),)), LifecycleRule(noncurrent_s=DAY_S))
    old.set_bucket("exact", quota_bytes=10, lifecycle=rules)
    dws(source, "backup", tmp_path, ONLY_LOCKED)
    before = time.time()

    plan = dws_json(target, "restore", tmp_path, "/exact", "--dry-run")[1]
    assert [(it["action"], "older_version" in it) for it in plan].count(("store", True)) == 6
    assert not versions_in(new, "exact")
    assert restore(target, tmp_path, "/exact") == {"stored": 4, "stored_versions": 6}
    assert versions_in(new, "exact") == SAVED
    bucket = new.bucket("exact")
    assert (bucket.quota_bytes, bucket.history.object_lock, bucket.history.lifecycle) == (10, YEAR, rules)
    with pytest.raises(Refused, match="reaches back to"):
        new.undo("/exact", before)
    assert restore(target, tmp_path, "/exact") == restore(target, tmp_path, "/exact", "--overwrite")
    assert restore(target, tmp_path, "/exact") == {"same": 10}
    assert versions_in(new, "exact") == SAVED


@pytest.mark.parametrize("way", ["public", "domain"])
def test_visitors_never_get_an_older_version_that_is_being_restored(
    source: NodeCluster, target: NodeCluster, old: Client, new: Client, tmp_path: Path, way: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:  # fmt: skip
    bucket = f"seen-{way}"
    for client in (old, new):
        client.create_bucket(bucket, public=way == "public")
        client.set_bucket(bucket, versioning=ENABLED)
        if way == "domain":
            client.add_domain("seen.example.org", to=f"/{bucket}")
    for content in (b"mistake", b"final"):
        old.put({f"/{bucket}/a": content})
    dws(source, "backup", tmp_path)
    arguments = tmp_path, f"/{bucket}", "--merge-bucket", bucket
    assert restore(target, *arguments, code=5, role=WRITE)["withheld"] == 1
    with monkeypatch.context() as patch:
        patch.setattr(Client, "put", interrupting(Client.put, count(), 0))
        assert dws(target, "restore", *arguments, "--overwrite", "--allow-public").exit_code
    assert new.get(f"/{bucket}/a") == b"mistake"
    assert [it.prefix for it in new.passwords()] == [f"/{bucket}/a/"]
    restore(target, *arguments, "--overwrite")
    assert (new.get(f"/{bucket}/a"), new.passwords()) == (b"final", [])
    assert sorted(content for content, _ in versions_in(new, bucket)["a"]) == [b"final", b"mistake"]


def test_a_file_that_a_restore_was_hiding_during_the_backup_is_withheld_for_its_password(
    source: NodeCluster, target: NodeCluster, old: Client, new: Client, tmp_path: Path
) -> None:
    old.create_bucket("unfinished", public=True)
    hide(old, HIDING_USER, ["/unfinished/a"])
    old.put({"/unfinished/a": b"mistake", "/unfinished/b": b"final"})
    dws(source, "backup", tmp_path)
    reveal(old, HIDING_USER, "/unfinished")
    result = dws(target, "restore", tmp_path, "/unfinished")
    assert "the password of /unfinished/a/ protected" in result.stderr
    assert [it.name for it in new.list("/unfinished/")] == ["/unfinished/b"]


@pytest.mark.parametrize("is_live", [pytest.param(False, marks=pytest.mark.release), True])
def test_a_restore_can_be_interrupted_after_any_write(
    source: NodeCluster, target: NodeCluster, old: Client, new: Client, tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch, is_live: bool,
) -> None:  # fmt: skip
    live = (b"written since the backup", None)
    for last in count():
        bucket, writes = f"cut-{int(is_live)}-{last}", count()
        fill(old, bucket)
        dws(source, "backup", tmp_path, ONLY_LOCKED)
        if is_live:
            fill(new, bucket, {"removed": [live]})
        arguments = (tmp_path, f"/{bucket}", *["--overwrite", "--merge-bucket", bucket] * is_live)
        with monkeypatch.context() as patch:
            for method in ("put", "revise"):
                patch.setattr(Client, method, interrupting(getattr(Client, method), writes, last))
            code = dws(target, "restore", *arguments).exit_code
        restore(target, *arguments)
        kept: Versions = {"removed": [(b"a", SOFT), (b"b", FIRM), live]} if is_live else {}
        assert versions_in(new, bucket) == SAVED | kept, last
        if code == 0:
            break
    assert last > 4


def test_a_bucket_without_object_lock_gets_no_locked_version(
    source: NodeCluster, target: NodeCluster, old: Client, new: Client, tmp_path: Path
) -> None:
    fill(old, "open")
    dws(source, "backup", tmp_path, ONLY_LOCKED)
    new.create_bucket("open")
    assert "bucket set open --object-lock" in dws(target, "restore", tmp_path, "/open", "--dry-run").stderr
    assert restore(target, tmp_path, "/open/edited", code=5) == {"kept": 1, "unlockable": 3}
    assert restore(target, tmp_path, "/open/plain") == {"kept": 1, "stored": 1}

    new.set_bucket("open", object_lock=YEAR)
    restore(target, tmp_path, "/open", role=WRITE)
    assert versions_in(new, "open") == SAVED


def test_overwrite_strengthens_locks_and_weakens_none(
    source: NodeCluster, target: NodeCluster, old: Client, new: Client, tmp_path: Path
) -> None:
    short, long = ObjectLock(GOVERNANCE, SOON - 9), ObjectLock(GOVERNANCE, SOON + 9)
    # The lock in the cluster, in the backup, and after the restore.
    cases = {
        "none": (None, FIRM, FIRM), "extended": (short, SOFT, SOFT), "firmer": (short, FIRM, FIRM),
        "held": (SOFT, HELD, ObjectLock(GOVERNANCE, SOFT.retain_until, True)), "longer": (long, SOFT, long),
        "still-held": (HELD, None, HELD), "not-softer": (FIRM, SOFT, FIRM), "not-shorter": (long, FIRM, long),
    }  # fmt: skip
    had, saved, expected = ({key: [(b"x", it[index])] for key, it in cases.items()} for index in range(3))
    fill(new, "mixed", had)
    fill(old, "mixed", saved)
    dws(source, "backup", tmp_path, ONLY_LOCKED)

    assert restore(target, tmp_path, "/mixed", code=5) == {"kept": 1, "same": 2, "weaker": 6}
    assert dws(target, "restore", tmp_path, "/mixed", "--overwrite", "--dry-run").stdout.count("lock ") == 4
    assert versions_in(new, "mixed") == had
    assert restore(target, tmp_path, "/mixed", "--overwrite", code=5, role=WRITE)["lock"] == 3
    report = restore(target, tmp_path, "/mixed", "--overwrite", code=5)
    assert report == {"kept": 1, "same": 5, "lock": 1, "weaker": 2}
    assert versions_in(new, "mixed") == expected


def test_locked_versions_survive_delete_markers_in_backup_and_restore(
    source: NodeCluster, old: Client, tmp_path: Path
) -> None:
    fill(old, "robbed", {"a": [(b"a", FIRM)], "b": [(b"b", FIRM)]})
    before, good, bad = list(old.list("/robbed/")), tmp_path / "good", tmp_path / "bad"
    dws(source, "backup", good, ONLY_LOCKED)
    old.remove(["/robbed/a"])
    old.put({"/robbed/b": b"ransom"})
    dws(source, "backup", bad, ONLY_LOCKED)
    archive = Archive(bad)
    saved = [it for it in archive.versions(archive.chosen()) if it.name.startswith("/robbed/")]
    assert [archive.read(it.digest) for it in saved] == [b"a", b"b", b"ransom"]

    assert restore(source, good, "/robbed", code=5) == {"same": 1, "stored": 1, "differs": 1}
    assert restore(source, good, "/robbed", "--overwrite") == {"same": 2, "stored": 1}
    restore(source, bad, "/robbed/a", "--overwrite")
    assert list(old.list("/robbed/")) == before, "the same versions are current again"


def test_a_damaged_or_expired_version_leaves_the_page_removed(
    source: NodeCluster, target: NodeCluster, old: Client, new: Client, tmp_path: Path
) -> None:
    fill(old, "worn", {"damaged": [(b"whole", FIRM), (b"broken", FIRM)]})
    old.put({"/worn/expired": b"late"}, locks={"/worn/expired": FIRM}, expires={"/worn/expired": SOON})
    dws(source, "backup", tmp_path, ONLY_LOCKED)
    archive = Archive(tmp_path)
    [broken] = (it for it in archive.entries(archive.chosen()) if it.name == "/worn/damaged")
    archive.path(broken.digest).write_bytes(b"BROKEN")
    [manifest] = (tmp_path / "manifests").iterdir()
    manifest.write_text(manifest.read_text().replace(f'"expires":{SOON:.0f},', '"expires":9,'))

    assert restore(target, tmp_path, "/worn", code=5) == {"stored": 1, "stored_versions": 2, "damaged": 1}
    restored = versions_in(new, "worn")
    assert restored == {"damaged": [(b"whole", FIRM), None], "expired": [(b"late", FIRM), None]}


def test_restore_skips_old_bucket_settings_that_would_delete_data(
    source: NodeCluster, target: NodeCluster, old: Client, new: Client, tmp_path: Path
) -> None:
    for bucket in ("changed", "inherits"):
        old.create_bucket(bucket, history_s=0)
        old.set_bucket(bucket, lifecycle=[LifecycleRule(expire_s=DAY_S)])
    dws(source, "backup", tmp_path, ONLY_LOCKED)
    fill(new, "changed", {})
    changed = new.bucket("changed")
    new.set_bucket("/", history_s=30 * DAY_S)
    try:
        new.put({"/inherits/own": b"1"}, modified={"/inherits/own": 5.0})
        said = dws(target, "restore", tmp_path, "/changed", "/inherits", "--overwrite").stderr
    finally:
        page = bucket_page("/")
        new.remove([page], conditions={page: next(new.list(page)).version}, with_config=True)
    assert "keeps the history of /" in said and "lifecycle rules of the bucket 'inherits' are not" in said
    assert new.bucket("changed") == changed
    policy = new.history_policy("/inherits/")
    assert (policy.keep_s, policy.lifecycle) == (30 * DAY_S, ())


def test_overwrite_brings_back_the_locks_that_a_rebuild_lost(
    cluster: Callable[..., NodeCluster], tmp_path: Path
) -> None:
    running, saved = cluster(rebuild_quiet_s=4.0), tmp_path / "saved"
    with running.client() as client:
        fill(client, "bare")
        client.set_bucket("bare", object_lock=LockSettings())
        fill(client, "default", {"a": [(b"1", FIRM), (b"2", FIRM)]})
        dws(running, "backup", saved, ONLY_LOCKED)
        rebuild_catalog(running)
        running.wait_alive()
        assert versions_in(client, "bare")["removed"] == [(b"a", None), (b"b", None)]
        assert {it[1].mode for it in versions_in(client, "default")["a"] if it and it[1]} == {GOVERNANCE}
        before = [it.version for it in listed_versions(client, "/")]

        assert restore(running, saved, code=5)["weaker"] == 9
        report = restore(running, saved, "--overwrite")
        assert (report["lock"], report["remove"], "stored" in report) == (9, 1, False)
        assert versions_in(client, "bare") == WRITTEN
        assert versions_in(client, "default") == {"a": [(b"1", FIRM), (b"2", FIRM)]}
        assert [it.version for it in listed_versions(client, "/") if it.record] == before
        assert restore(running, saved, "--overwrite").keys() == {"same"}


def test_only_an_admin_restores_locks_beyond_the_limits_of_a_bucket(
    source: NodeCluster, target: NodeCluster, old: Client, new: Client, tmp_path: Path
) -> None:
    fill(old, "limited")
    dws(source, "backup", tmp_path, ONLY_LOCKED)
    new.create_bucket("limited", object_lock=LockSettings())
    new.set_bucket("limited", allows_compliance=False)
    assert restore(target, tmp_path, "/limited", code=5, role=WRITE)["unlockable"]
    restore(target, tmp_path, "/limited", "--overwrite")
    restored = versions_in(new, "limited")
    assert all(version in restored[name] for name in SAVED for version in SAVED[name])


UNLOCKED: Versions = {key: [it and (it[0], None) for it in versions] for key, versions in WRITTEN.items()}


def fill_versioned(client: Client, bucket: str) -> None:
    client.create_bucket(bucket)
    client.set_bucket(bucket, versioning=ENABLED)
    for key, versions in UNLOCKED.items():
        name = f"/{bucket}/{key}"
        for version in versions:
            if version is None:
                client.remove([name])
            else:
                # A stream is stored even if the page has the same content.
                client.put({name: SizedStream(BytesIO(version[0]), -1)}, modified={name: 5.0})


def ids_in(client: Client, bucket: str) -> list[str]:
    records = (it.record for it in listed_versions(client, f"/{bucket}/") if it.record)
    return [it.former_id or format_version(it.version) for it in records]


@pytest.mark.parametrize("versioning", [ENABLED, SUSPENDED])
def test_older_versions_keep_their_order_and_ids_although_each_write_is_interrupted(
    source: NodeCluster, target: NodeCluster, old: Client, new: Client, tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch, versioning: str,
) -> None:  # fmt: skip
    fill_versioned(old, bucket := versioning)
    old.set_bucket(bucket, versioning=versioning)
    assert "older S3 versions" in dws(source, "backup", tmp_path).stdout
    for method in ("put", "revise"):
        monkeypatch.setattr(Client, method, interrupting(getattr(Client, method), repeat(0), 0))
    runs = next(it for it in range(20) if dws(target, "restore", tmp_path, f"/{bucket}").exit_code == 0)
    assert runs > 4 and versions_in(new, bucket) == UNLOCKED
    assert ids_in(new, bucket) == ids_in(old, bucket)
    for cluster in (source, target):
        assert restore(cluster, tmp_path, f"/{bucket}", "--overwrite") == {"same": 11}


def test_a_bucket_without_versioning_gets_older_versions_only_after_it_is_turned_on(
    source: NodeCluster, target: NodeCluster, old: Client, new: Client, tmp_path: Path
) -> None:
    fill_versioned(old, "flat")
    dws(source, "backup", tmp_path, "--with-versions")
    new.create_bucket("flat")
    new.put({"/flat/own": b"own"})
    arguments = (tmp_path, "/flat", "--merge-bucket", "flat")
    assert restore(target, *arguments, code=5) == {"kept": 1, "stored": 3, "unversioned": 7}
    new.set_bucket("flat", versioning=ENABLED)
    restore(target, *arguments, "--overwrite", role=WRITE)
    assert versions_in(new, "flat") == UNLOCKED | {"own": [(b"own", None)]}


def test_a_put_of_the_same_content_replaces_a_version_of_an_unfinished_restore(new: Client) -> None:
    new.create_bucket("busy")
    new.set_bucket("busy", versioning=ENABLED)
    with pytest.raises(Refused, match="does not have Object Lock"):
        new.put({"/busy/a": b"a"}, locks={"/busy/a": SOFT})
    new.put({"/busy/a": b"a"}, locks={"/busy/a": PENDING})
    new.put({"/busy/a": b"a"})
    assert versions_in(new, "busy") == {"a": [(b"a", PENDING), (b"a", None)]}
