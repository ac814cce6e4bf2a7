"""The client's history calls against real processes."""

import math
import os
import time
from datetime import datetime
from pathlib import Path

import pytest
from blake3 import blake3

import dws
from dws.bulk.undo.plan import UndoKind
from dws.errors import BadRequest, Conflict, Full, Locked, NotFound, Refused
from dws.protocol.limits import MIB
from dws.protocol.messages import View
from dws.protocol.releases import blob_name
from dws.tenancy.records import LifecycleRule, LockSettings
from tests.support.launcher.launch import Cluster

pytestmark = pytest.mark.slow


@pytest.fixture
def client(shared_cluster: Cluster) -> dws.Client:
    return shared_cluster.admin


def test_undo_brings_back_bytes_types_and_metadata_and_can_be_undone(client: dws.Client) -> None:
    client.create_bucket("undone")
    large = os.urandom(2 * MIB)
    client.put({"/undone/large": large})
    client.put(
        {"/undone/a": b"one", "/undone/sub/b": b"two", "/undone/same": b"three"},
        content_types={"/undone/a": "text/x-a"}, extras={"/undone/a": {"k": "v"}},
        modified={"/undone/a": 5.0},
    )  # fmt: skip
    before, good = list(client.list("/undone/")), time.time()
    client.remove(["/undone/a", "/undone/large"])
    client.put({"/undone/sub/b": b"ransom", "/undone/note": b"pay"})
    damaged = list(client.list("/undone/"))

    assert list(client.list("/undone/", at=datetime.fromtimestamp(good))) == before
    assert client.get("/undone/large", version=client.version_at("/undone/large", good).version) == large
    plan = client.undo("/undone", good, dry_run=True)
    assert {it.name: it.kind for it in plan.changes} == {
        "/undone/a": UndoKind.RESTORE, "/undone/large": UndoKind.RESTORE,
        "/undone/sub/b": UndoKind.REVERT, "/undone/note": UndoKind.REMOVE,
    }  # fmt: skip
    assert list(client.list("/undone/")) == damaged

    result = client.undo("/undone", good)
    assert list(client.list("/undone/")) == before and client.get("/undone/large") == large
    assert client.undo("/undone/", good).changes == []
    assert [it.action for it in client.history("/undone/a")] == ["restore", "remove", "put"]
    client.undo("/undone/", result.started_at)
    assert list(client.list("/undone/")) == damaged
    assert [it.target for it in client.audit_log(good) if it.action == "undo"] == ["/undone", "/undone/"]


def test_an_interrupted_undo_is_finished_by_repeating_it(client: dws.Client) -> None:
    client.create_bucket("resumed")
    pages = {f"/resumed/{number}": b"x" for number in range(700)}
    client.put(pages)
    good = time.time()
    client.remove(list(pages))
    added = {f"/resumed/added-{number}": b"y" for number in range(400)}
    client.put(added)

    def overwrite_a_page(progress: object) -> None:
        client.put({"/resumed/99": b"newer"})

    with pytest.raises(Conflict, match="400 of 1,100 files"):
        client.undo("/resumed/", good, on_progress=overwrite_a_page)
    assert len(client.undo("/resumed/", good).changes) == 700
    assert client.get_many(list(pages)) == pages


def test_a_time_outside_the_history_is_refused(client: dws.Client) -> None:
    client.put({"/plain/a": b"a"})
    client.create_bucket("young")
    with pytest.raises(Refused, match="/plain/ keeps no history"):
        client.undo("/plain/", time.time())
    with pytest.raises(Refused, match="reaches back to"):
        client.undo("/young/", time.time() - 600)
    with pytest.raises(BadRequest, match="in the future"):
        list(client.list("/young/", at=time.time() + 600))
    whole = client.undo("/", time.time(), dry_run=True)
    assert "plain" in whole.skipped and "young" not in whole.skipped


def test_a_removed_site_comes_back_with_its_releases(client: dws.Client, tmp_path: Path) -> None:
    client.create_bucket("site")
    site = dws.Site(client, "/site")
    (tmp_path / "index.html").write_text("first")
    site.deploy(tmp_path)
    before = [it for it in client.list("/site/") if not it.name.endswith("/fence")]
    good = time.time()
    (tmp_path / "index.html").write_text("defaced")
    site.deploy(tmp_path)
    client.remove([it.name for it in client.list("/site/")])
    client.undo("/site/", good)
    assert list(client.list("/site/")) == before


def test_history_counts_towards_the_quota_until_it_is_purged(client: dws.Client) -> None:
    client.create_bucket("quota", quota_bytes=100)
    first = client.put({"/quota/a": b"1" * 40}).version
    client.put({"/quota/a": b"2" * 40})
    info = client.bucket("quota")
    assert (info.size_bytes, info.kept_bytes, info.kept_versions, info.pages) == (80, 40, 1, 1)
    with pytest.raises(Full, match="history 40 B"):
        client.put({"/quota/a": b"3" * 40})
    assert [it.version for it in client.purge("/quota/").purged] == [first]
    with pytest.raises(NotFound, match="no such version"):
        client.get("/quota/a", version=first)
    client.put({"/quota/a": b"3" * 40})


def test_removing_and_creating_a_bucket_again_does_not_shorten_its_history(client: dws.Client) -> None:
    client.create_bucket("again", history_s=math.inf)
    client.put({"/again/a": b"a"})
    good = time.time()
    client.remove(["/again/a"])
    client.remove_bucket("again")
    assert [it.kept_versions for it in client.buckets() if it.name == "again"] == [1]
    client.create_bucket("again")
    assert client.history_policy("/again/").keep_s == math.inf
    client.reopen_bucket("again")
    client.undo("/again/", good)
    assert client.get("/again/a") == b"a"


def test_a_locked_version_survives_removal_and_purge(client: dws.Client) -> None:
    client.create_bucket("vault", object_lock=LockSettings("compliance", 3_600), history_s=0)
    version = client.put({"/vault/a": b"a"}).version
    client.remove(["/vault/a"])
    result = client.purge("/vault/a", bypass_governance=True)
    assert ([it.version for it in result.locked], result.purged) == ([version], [])
    with pytest.raises(Locked, match="can only be extended"):
        client.set_retention("/vault/a", "compliance", time.time() + 60, version=version)
    with pytest.raises(Refused, match="has S3 versions"):
        client.remove_bucket("vault")
    assert [it.revision.is_marker for it in client.version_listing("/vault/", view=View.LISTED).versions] == [
        True, False,
    ]  # fmt: skip
    client.put({"/vault/copy": dws.Span("/vault/a", version, 0, 1)})
    assert client.get("/vault/copy") == b"a"
    with pytest.raises(Refused, match="does not have Object Lock"):
        client.put({"/elsewhere": b""}, locks={"/elsewhere": dws.ObjectLock(legal_hold=True)})


def test_an_undo_that_a_lifecycle_rule_would_reverse_is_announced_or_refused(client: dws.Client) -> None:
    client.create_bucket("ruled")
    client.put({"/ruled/logs/a": b"a"})
    good = time.time()
    client.remove(["/ruled/logs/a"])
    client.set_bucket("ruled", lifecycle=[LifecycleRule(prefix="other/", expire_at=1)])
    assert client.undo("/ruled/", good, dry_run=True).warnings == []
    client.set_bucket("ruled", lifecycle=[LifecycleRule(expire_at=1, larger_than_bytes=1)])
    assert client.undo("/ruled/", good, dry_run=True).warnings == []
    client.set_bucket("ruled", lifecycle=[LifecycleRule(prefix="logs/", expire_s=86_400)])
    assert "will remove the restored files" in client.undo("/ruled/", good, dry_run=True).warnings[0]
    client.set_bucket("ruled", lifecycle=[LifecycleRule(expire_at=1)])
    with pytest.raises(Refused, match="whose date has passed"):
        client.undo("/ruled/", good)


@pytest.mark.parametrize("purged_content", [b"first", None])
def test_a_site_does_not_go_back_to_a_release_with_purged_files(
    client: dws.Client, tmp_path: Path, purged_content: bytes | None
) -> None:
    name = client.create_bucket(f"purged-{bool(purged_content)}".lower()).name
    site = dws.Site(client, f"/{name}")
    (tmp_path / "index.html").write_text("first")
    site.deploy(tmp_path)
    good = time.time()
    (tmp_path / "index.html").write_text("second")
    site.deploy(tmp_path, keep=1, grace_s=0)
    assert client.undo(f"/{name}/", good, dry_run=True).changes
    client.purge(blob_name(f"/{name}", blake3(purged_content).digest() if purged_content else b""))
    with pytest.raises(Refused, match="some of its files were purged"):
        client.undo(f"/{name}/", good)
