"""Protected content is never public between the batches of a command, with a real cluster.

Batches hold two pages here, and the cluster's content is checked after each of them. That is also what a
failure after that batch would leave behind.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from blake3 import blake3

import dws
from dws.access.basic_auth import auth_rule_for
from dws.access.guard_files import removal_order
from dws.access.site_rules import Rules
from dws.filesystem import DwsFileSystem
from dws.protocol.limits import CHUNK_BYTES
from dws.sdk import calls
from dws.sdk.transport.thread_runner import Runner
from tests.cluster.actions import remove_all, write_tree
from tests.support.launcher.launch import NodeCluster

pytestmark = pytest.mark.slow

PASSWORD = b"/*\n  Basic-Auth: ann:secret\n"
NO_PASSWORD = b"/*\n  X-Frame-Options: DENY\n"
SECRET = b"salaries"
LARGE_SECRET = SECRET * (CHUNK_BYTES // 4)
SECRET_DIGESTS = {blake3(SECRET).digest(), blake3(LARGE_SECRET).digest()}
#: Names that sort before and after `_headers`.
FILES = ["A", "B", "C", "a", "b", "c"]


@pytest.fixture
def client(shared_nodes: NodeCluster) -> Iterator[dws.Client]:
    with shared_nodes.client() as client:
        remove_all(client)
        yield client


@pytest.fixture(autouse=True)
def exposed(client: dws.Client, monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """Collect the names of secret pages that were public before any step of another client."""
    found: set[str] = set()
    begin, result = Runner.begin, Runner.result

    def check(runner: Runner) -> None:
        if runner is not client._runner:
            found.update(public_secrets(client))

    def checked_begin(runner: Runner, operation: Any) -> None:
        check(runner)
        begin(runner, operation)

    async def checked_result(runner: Runner, operation: Any) -> Any:
        check(runner)
        return await result(runner, operation)

    monkeypatch.setattr(Runner, "begin", checked_begin)
    monkeypatch.setattr(Runner, "result", checked_result)
    monkeypatch.setattr(calls, "BATCH_MAX_PAGES", 2)
    monkeypatch.setattr(calls, "_UPLOAD_WINDOW", 1)
    return found


def public_secrets(client: dws.Client) -> set[str]:
    records = list(client.list())
    files = client.get_many([record.name for record in records if record.name.endswith("/_headers")])
    passwords = {name: Rules.parse(headers=data).passwords for name, data in files.items()}
    secrets = (record.name for record in records if record.digest in SECRET_DIGESTS)
    return {name for name in secrets if auth_rule_for(name, passwords) is None}


def folder(path: str, content: bytes, headers: bytes | None = None) -> dict[str, bytes]:
    return {f"{path}/{name}": content for name in FILES} | ({f"{path}/_headers": headers} if headers else {})


def contents(client: dws.Client) -> dict[str, bytes]:
    return client.get_many([record.name for record in client.list()])


def rule(path: str) -> dict[str, bytes]:
    return {"/_headers": path.encode() + PASSWORD}


CHANGES = {
    "large file": ({}, {"/_headers": PASSWORD, "/video": LARGE_SECRET}),
    "nested folders": ({}, folder("/x", SECRET, PASSWORD) | folder("/y/z", SECRET, PASSWORD)),
    "folder removed": (folder("/x", SECRET, PASSWORD), {"/index": b"public"}),
    "rule and folder removed": (folder("/x", SECRET) | rule("/x"), {"/_headers": NO_PASSWORD}),
    "folder published": (folder("/x", SECRET, PASSWORD), folder("/x", b"public", NO_PASSWORD)),
    "folder published without _headers": (folder("/x", SECRET, PASSWORD), folder("/x", b"public")),
    "folder renamed": (folder("/x", SECRET) | rule("/x"), folder("/A", SECRET) | rule("/A")),
    "rule moved down": (folder("/x", SECRET) | rule("/x"), folder("/x", SECRET, PASSWORD) | rule("/y")),
    "rule moved up": (folder("/A", SECRET, PASSWORD), folder("/A", SECRET, NO_PASSWORD) | rule("/A")),
}


@pytest.mark.parametrize("change", CHANGES)
def test_put_never_exposes_a_secret(
    shared_nodes: NodeCluster, client: dws.Client, exposed: set[str], tmp_path: Path, change: str
) -> None:
    before, after = CHANGES[change]
    if before:
        client.put(before)
    flags = ["--delete", "--yes", *["--allow-public"] * change.startswith("folder published")]
    report = shared_nodes.command("put", write_tree(tmp_path, after), "--to", "/", *flags)
    assert exposed == set()
    assert contents(client) == after
    assert f"stored {len(after)} file" in report.stdout
    assert f"removed {len(before.keys() - after.keys())} file" in report.stdout


def test_upload_replaces_a_secret_before_it_takes_the_password_off(
    shared_nodes: NodeCluster, client: dws.Client, exposed: set[str], tmp_path: Path
) -> None:
    before, after = CHANGES["folder published"]
    client.put(before)
    with shared_nodes.client() as uploader:
        uploader.upload(write_tree(tmp_path, after), allow_public=True)
    assert (exposed, contents(client)) == (set(), after)


def test_upload_changes_a_password_before_its_pages(client: dws.Client, tmp_path: Path) -> None:
    client.put(folder("/x", b"old", b"/*\n  Basic-Auth: bob:old\n"))
    client.upload(write_tree(tmp_path, folder("/x", SECRET, PASSWORD)))
    assert min(client.list(), key=lambda record: record.version).name == "/x/_headers"


def test_fsspec_stores_a_password_before_its_pages(
    shared_nodes: NodeCluster, client: dws.Client, tmp_path: Path
) -> None:
    fs = DwsFileSystem(balancer=shared_nodes.endpoint)
    fs.put(str(write_tree(tmp_path, folder("", SECRET, PASSWORD))), "/put", recursive=True)
    fs.copy("/put", "/copy", recursive=True)
    fs.pipe(folder("/pipe", SECRET, PASSWORD))
    with fs.transaction:
        for name, data in folder("/transaction", SECRET, PASSWORD).items():
            fs.pipe_file(name, data)
    for prefix in ("/put/", "/copy/", "/pipe/", "/transaction/"):
        first, *others = sorted(client.list(prefix), key=lambda record: record.version)
        assert (first.name, len(others)) == (f"{prefix}_headers", len(FILES))


def test_rm_never_exposes_a_secret(shared_nodes: NodeCluster, client: dws.Client, exposed: set[str]) -> None:
    client.put(folder("/x", SECRET, PASSWORD) | folder("/y/z", SECRET, PASSWORD))
    shared_nodes.command("rm", "-r", "--yes", "/")
    assert exposed == set()
    assert contents(client) == {}


def test_restore_never_exposes_a_secret(
    shared_nodes: NodeCluster, client: dws.Client, exposed: set[str], tmp_path: Path
) -> None:
    pages = {"/A": LARGE_SECRET, "/_headers": PASSWORD}
    client.put(pages)
    shared_nodes.command("backup", tmp_path / "backup")
    client.remove(list(pages))
    shared_nodes.command("restore", tmp_path / "backup")
    assert exposed == set()
    assert contents(client) == pages


def test_no_other_batch_starts_before_the_headers_file_is_visible(
    shared_nodes: NodeCluster, client: dws.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    started_early: list[str] = []
    begin = Runner.begin

    def recorded_begin(runner: Runner, operation: Any) -> None:
        if runner is not client._runner and client.stat(["/x/_headers"]) == [None]:
            started_early.extend(getattr(operation, "names", ()))
        begin(runner, operation)

    monkeypatch.setattr(Runner, "begin", recorded_begin)
    monkeypatch.setattr(calls, "_UPLOAD_WINDOW", 4)
    with shared_nodes.client() as uploader:
        uploader.upload(write_tree(tmp_path, folder("/x", SECRET, PASSWORD)))
    assert started_early == ["/x/_headers"]


def test_a_tree_that_fits_one_batch_stays_atomic(client: dws.Client, tmp_path: Path) -> None:
    assert client.upload(write_tree(tmp_path, {"/_headers": PASSWORD, "/a": SECRET})).batches == 1


@pytest.mark.parametrize("if_absent", [False, True])
def test_headers_files_expire_last(client: dws.Client, tmp_path: Path, if_absent: bool) -> None:
    pages = folder("", SECRET, PASSWORD)
    result = client.upload(write_tree(tmp_path, pages), keep_s=3600, if_absent=if_absent)
    assert (result.pages, result.skipped) == (len(pages), 0)
    expiry = {record.name: record.expires for record in client.list()}
    assert expiry.pop("/_headers") > max(expiry.values())
    assert all(expiry.values())


def test_put_delete_keeps_the_reservation_of_an_app(
    shared_nodes: NodeCluster, client: dws.Client, tmp_path: Path
) -> None:
    client.put({"/_dws/apps/shop": b"", "/old": b""})
    shared_nodes.command("put", write_tree(tmp_path, {"/new": b""}), "--to", "/", "--delete", "--yes")
    assert set(contents(client)) == {"/_dws/apps/shop", "/new"}


def test_the_reservation_of_an_app_is_removed_after_its_data() -> None:
    assert removal_order(["/_dws/apps/shop", "/shop/order"]) == ["/shop/order", "/_dws/apps/shop"]
