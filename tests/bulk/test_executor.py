"""What the executor refuses, and what it must never prevent, on a real cluster."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import AsyncMock, Mock

import pytest

import dws
from dws.bulk.executor import execute
from dws.bulk.record import BulkChange
from dws.bulk.removal.pages import PageRemoval
from dws.filesystem import DwsFileSystem
from dws.hazards import Unsafe
from dws.sdk.client import calls_of
from dws.sdk.transport.thread_runner import complete
from tests.support.launcher.launch import launch
from tests.support.launcher.transports import both_transports_in_release
from tests.support.waiting import until
from tests.web.console.api_client import Api

pytestmark = pytest.mark.slow


@pytest.fixture
def fs(shared_cluster):
    return DwsFileSystem(shared_cluster.admin.balancer, key=shared_cluster.key())


def fill(client, folder, thousands):
    for batch in range(thousands):
        client.put({f"{folder}{batch}-{number}": b"x" * 10 for number in range(1000)})


@pytest.mark.parametrize("opening", ["domain", "visibility", "end of password"])
def test_undo_publishes_only_what_was_public_when_it_was_removed(shared_cluster, opening):
    admin, name = shared_cluster.admin, shared_cluster.bucket(public=opening == "end of password")
    if opening == "end of password":
        admin.set_password(f"/{name}/", "ann", "a long password")
    dump, page = f"/{name}/dump", f"/{name}/page"
    version, then = admin.put({dump: b"dump", page: b"page"}).version, time.time()
    admin.remove([dump])
    {
        "domain": lambda: admin.add_domain(f"{name}.test", to=f"/{name}/", allow_public=True),
        "visibility": lambda: admin.set_bucket(name, public=True),
        "end of password": lambda: admin.remove_password(f"/{name}/"),
    }[opening]()
    admin.remove([page])
    with pytest.raises(Unsafe, match=dump):
        admin.undo(f"/{name}/", then)
    with pytest.raises(Unsafe):
        admin.restore_version(dump, version)
    assert len(admin.undo(page, then).changes) == len(admin.undo(dump, then, allow_public=True).changes) == 1


@pytest.mark.parametrize(
    ("guard", "rules"), [("_headers", b"/a/*\n Basic-Auth: ann:one"), ("_redirects", b"/a/* /404.html 404!")]
)
def test_fsspec_neither_moves_nor_silently_uncovers_a_protected_file(shared_cluster, fs, guard, rules):
    folder = f"/{shared_cluster.bucket(public=True, is_site=True)}/"
    # A stored `_redirects` file applies only at the root of a domain.
    shared_cluster.admin.add_domain(f"{folder[1:-1]}.test", to=folder)
    fs.pipe({folder + guard: rules, f"{folder}a/1": b"1", f"{folder}a/2": b"2"})
    with pytest.raises(PermissionError, match="allow_public"):
        fs.mv(f"{folder}a", f"{folder}b", recursive=True)
    fs.mv(f"{folder}a/1", f"{folder}1", allow_public=True)
    with pytest.raises(PermissionError, match=f"{folder}a/2; .* pass allow_public"):
        fs.rm(folder + guard)
    assert fs.exists(folder + guard)
    fs.rm(folder + guard, allow_public=True)


def test_workers_can_move_their_results_into_one_folder_at_once(shared_cluster, fs):
    folder = f"/{shared_cluster.bucket()}"
    fs.pipe({f"{folder}/{worker}/{worker}{part}": bytes(300_000) for worker in range(8) for part in "ab"})
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda worker: fs.mv(f"{folder}/{worker}/*", f"{folder}/out/"), range(8)))
    assert len(fs.ls(f"{folder}/out")) == len(fs.find(folder)) == 16
    assert not [it for it in shared_cluster.admin.bulk_changes() if it.prefixes[0].startswith(folder)]


@both_transports_in_release
def test_move_refuses_a_legal_hold_and_warns_of_a_retention(shared_cluster):
    admin, folder = shared_cluster.admin, f"/{shared_cluster.bucket(object_lock=dws.LockSettings())}/"
    locks = {
        f"{folder}a/held": dws.ObjectLock(legal_hold=True),
        f"{folder}kept": dws.ObjectLock("governance", time.time() + 3600),
    }
    admin.put(dict.fromkeys(locks, b"x"), locks=locks)
    assert "legal hold" in shared_cluster.command("mv", f"{folder}a", f"{folder}b", check=False).stderr
    assert "retention" in shared_cluster.command("mv", f"{folder}kept", f"{folder}new").stderr
    assert [it.name for it in admin.list(folder)] == [f"{folder}a/held", f"{folder}new"]


@pytest.mark.parametrize(("history_s", "quota_bytes"), [(0, 40_000), (3600, 60_000)])
@both_transports_in_release
def test_half_done_move_needs_no_more_quota_than_a_whole_one(shared_cluster, history_s, quota_bytes):
    admin, folder = (
        shared_cluster.admin,
        f"/{shared_cluster.bucket(history_s=history_s, quota_bytes=quota_bytes)}/",
    )
    fill(admin, f"{folder}a/", 3)
    fill(admin, f"{folder}b/", 1)
    shared_cluster.command("mv", f"{folder}a", f"{folder}b", "--merge")
    assert [len(list(admin.list(folder + it))) for it in "ab"] == [0, 3000]


def test_customer_sees_but_cannot_stop_an_admins_running_undo(shared_cluster):
    admin, name, statuses = shared_cluster.admin, shared_cluster.bucket(), set()
    api, then = (
        Api(shared_cluster.console, admin.create_access_key(name, write=[f"/{name}/"]).token),
        time.time(),
    )
    fill(admin, f"/{name}/", 1)

    def abandon(_):
        [change] = api.ok("GET", "bulk-changes")["changes"]
        statuses.add(api.send("DELETE", "bulk-changes", id=change["id"]).status)

    admin.undo(f"/{name}", then, on_progress=abandon)
    assert statuses == {403}


@pytest.mark.parametrize("has_new_file", [False, True])
@both_transports_in_release
def test_continued_removal_prints_an_undo_that_misses_none_of_its_own_files(shared_cluster, has_new_file):
    fill(admin := shared_cluster.admin, folder := f"/{shared_cluster.bucket()}/", 2)
    plan = PageRemoval(BulkChange("rm", (folder,)), (it.name for it in admin.list(folder)))
    with pytest.raises(KeyboardInterrupt):
        complete(execute(calls_of(admin), plan, Mock(side_effect=[None, KeyboardInterrupt])))
    if has_new_file:
        admin.put({f"{folder}new": b"new"})
    [undo] = json.loads(shared_cluster.command("rm", "-ry", "--json", folder).stdout)["undo"]["commands"]
    shared_cluster.command(*undo.split()[1:], "--yes")
    assert len(list(admin.list(folder))) == (1 if has_new_file else 2000)


def test_removal_goes_on_if_its_record_cannot_be_stored(shared_cluster, fs, monkeypatch, caplog):
    fill(shared_cluster.admin, folder := f"/{shared_cluster.bucket()}/", 2)
    monkeypatch.setattr("dws.sdk.calls.ClientCalls.put", AsyncMock(side_effect=dws.Full("no space")))
    fs.rm(folder, recursive=True)
    assert not fs.exists(folder) and "would not be reported: the disks are full" in caplog.text


def test_removal_and_undo_are_recorded_while_one_of_two_hosts_is_down(tmp_path):
    with launch(tmp_path, hosts=2) as cluster:
        admin, seen = cluster.admin, set()
        fill(admin, folder := f"/{cluster.bucket()}/", 2)
        then = time.time()
        cluster.hosts[1].kill()
        until(lambda: any(it.state == "dead" for it in admin.status().servers), "the second host is dead")
        assert "removed 2,000" in cluster.command("rm", "-ry", folder).stdout
        admin.undo(folder, then, on_progress=lambda _: seen.update(it.kind for it in admin.bulk_changes()))
        assert (len(list(admin.list(folder))), seen, admin.bulk_changes()) == (2000, {"undo"}, [])
