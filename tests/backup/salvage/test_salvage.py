"""`dws salvage`, on stores that the tests write, on those of earlier releases, and on real hosts."""

import json
import os
import shutil
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
from blake3 import blake3
from msgspec.structs import replace

from dws.catalog.disk import freshness
from dws.catalog.disk.catalog_reader import CatalogReader
from dws.catalog.disk.catalog_store import LmdbCatalogStore
from dws.catalog.disk.copy_store import CopyStore
from dws.cli import exits
from dws.protocol import releases
from dws.stores.interface import Blob, Remember
from dws.stores.pages.page_store import LmdbPageStore
from tests.catalog.disk.decisions import decision
from tests.stores import earlier_stores as earlier
from tests.stores.pages.samples import QUOTA, record_of, spoil_byte, storing
from tests.support.launcher.commands import run_dws
from tests.support.launcher.launch import launch
from tests.support.waiting import until


def files_in(folder: Path) -> dict[str, bytes]:
    files = {f"/{it.relative_to(folder)}": it.read_bytes() for it in folder.rglob("*") if it.is_file()}
    return {name: data for name, data in files.items() if not name.startswith("/_dws/")}


def salvage(data: Path, out: Path, *flags: object) -> dict:
    """Run the command, check what must always hold, and return its result with the text of the report."""

    def change_times() -> dict[Path, int]:
        return {it: it.stat().st_ctime_ns for it in [data, *data.rglob("*")]}

    before = change_times()
    result = run_dws("salvage", data, "-o", out, "--json", *flags, check=False)
    assert result.stdout, result.stderr
    summary = json.loads(result.stdout)
    assert result.exit_code == (exits.OK if summary["complete"] else exits.FAILED)
    assert change_times() == before
    assert not any(it.stat().st_mode & 0o077 for it in [out, *out.iterdir()] if not it.is_symlink())
    return summary | {"report": Path(summary["report"]).read_text()}


def write(data: Path, files: dict[str, bytes], removes=(), elsewhere=()) -> None:
    """Commit one decision on a stopped host. The files in `elsewhere` are only in its catalog."""
    with (
        closing(LmdbCatalogStore(data / "balancer", random_bytes=Random(1).randbytes)) as catalog,
        closing(LmdbPageStore(data / "webserver", quota_bytes=QUOTA)) as store,
    ):
        head, number = catalog.head, catalog.decision + 1
        blobs = [
            Blob(replace(record_of(name, number, len(it)), digest=blake3(it).digest()), it)
            for name, it in files.items()
        ]
        store.commit([Remember(head.cluster, head.epoch, head.nonce, number)])
        store.commit([storing(store, *(it for it in blobs if it.record.name not in elsewhere))])
        catalog.commit([decision(number, [it.record for it in blobs], list(removes))], head.epoch)


def deployed(site: str, files: dict[str, bytes]) -> dict[str, bytes]:
    listed = {path: releases.File(blake3(it).digest(), len(it)) for path, it in files.items()}
    manifest, blobs = releases.pack_manifest(listed)
    state = releases.SiteState().deployed(releases.Release(0, manifest, "secret", 1.0), 1.0)
    pages = {releases.blob_name(site, blake3(it).digest()): it for it in (*blobs.values(), *files.values())}
    return pages | {releases.state_name(site): releases.pack_state(state)}


def spoil(file: Path, text: bytes) -> None:
    """Flip a bit in every occurrence of `text`."""
    assert text in file.read_bytes()
    while (at := file.read_bytes().find(text)) >= 0:
        spoil_byte(file, at)


@pytest.fixture
def data(tmp_path):
    return tmp_path / "data"


@pytest.fixture
def out(tmp_path):
    return tmp_path / "out"


@pytest.mark.parametrize(
    "archive", [*earlier.ARCHIVES, earlier.OF_SEVERAL, earlier.WITH_HISTORY], ids=lambda it: it.name
)
def test_earlier_release_yields_exactly_its_current_files(archive, data, out):
    earlier.unpack(archive, data)
    summary = salvage(data, out)
    assert summary["complete"] and not summary["unconfirmed"], summary
    assert files_in(out) == earlier.PAGES | (earlier.CURRENT if archive == earlier.WITH_HISTORY else {})


def test_bare_web_server_yields_an_uncertain_result(data, out):
    earlier.unpack(earlier.WITH_FRAGMENTS, data)
    name, _, content = earlier.FRAGMENTED
    assert "no usable catalog" in salvage(data / "web-1", out)["report"]
    assert files_in(out)[name] == content


def test_large_files_that_no_index_names_are_found_or_reported(data, out):
    earlier.unpack(earlier.ARCHIVES[0], data)
    for index in data.glob("*/store.mdb"):
        index.unlink()
    assert salvage(data / "web-1", out)["unnamed"] == 2
    assert salvage(data, out)["missing"] and files_in(out).keys() == {"/in-a-file.txt", "/in-chunks.txt"}


@pytest.mark.parametrize("fault", ["truncated", "overwritten", "bit"])
def test_damaged_lmdb_files_cost_no_file(fault, data, out, seed):
    earlier.unpack(earlier.WITH_HISTORY, data)
    shutil.rmtree(data / "web-2")
    for file in data.glob("*/*.mdb"):
        if fault == "truncated":
            os.truncate(file, 8192)
        elif fault == "overwritten":
            file.write_bytes(file.read_bytes()[:8192] + Random(seed).randbytes(file.stat().st_size))
        else:
            spoil(file, b"index.html")
    assert salvage(data, out)["uncertain"]
    assert files_in(out).items() >= earlier.PAGES.items() and "/hndex.html" not in files_in(out)


def test_store_that_was_set_aside_without_its_index_revives_nothing(data, out):
    write(data, {"/kept": b"kept", "/replaced": b"old", "/removed": b"removed"})
    (data / "webserver/aside/1").mkdir(parents=True)
    (data / "webserver/segments").rename(data / "webserver/aside/1/segments")
    (data / "webserver/store.mdb").unlink()
    write(data, {"/replaced": b"new", "/empty/ ": b""}, ["/removed"])
    assert salvage(data, out)["complete"]
    assert files_in(out) == {"/kept": b"kept", "/replaced": b"new"}
    assert (out / "empty").is_dir() and (out / "kept").stat().st_mtime == 1.5


def test_outdated_or_new_catalog_hides_no_file(data, out, tmp_path):
    write(data, {"/old": b"old"})
    (data / "balancer").rename(tmp_path / "saved")
    shutil.copytree(tmp_path / "saved", data / "balancer")
    write(data, {"/new": b"new"})
    shutil.rmtree(data / "balancer")
    (tmp_path / "saved").rename(data / "balancer")
    assert salvage(data, out)["uncertain"]
    assert files_in(out / "_dws/unconfirmed") == {"/new": b"new"}
    shutil.rmtree(data / "balancer")
    LmdbCatalogStore(data / "balancer").close()
    assert "another cluster" in salvage(data, out := tmp_path / "again")["report"]
    assert files_in(out) == {"/old": b"old", "/new": b"new"}


def test_second_host_adds_the_missing_and_damaged_files(data, out, tmp_path):
    site, long = deployed("/www", {"/index.html": b"front"}), "/" + "x" * 300
    files = {"/first": b"1", "/second": b"2", "/hit": b"precious"}
    write(data, files | site | {long: b"long"}, elsewhere=["/second"])
    write(tmp_path / "other", files | site | {long: b"long"}, elsewhere=["/first", long, *site])
    spoil(data / "webserver/segments/00000000", b"precious")
    report = salvage(data, out)["report"]
    assert "missing: /hit is damaged" in report and "missing: /second is not on these disks" in report
    assert files_in(out).keys() == {"/first", "/www/index.html"}
    assert salvage(tmp_path / "other", out)["complete"]
    assert files_in(out) == files | {"/www/index.html": b"front"}


@pytest.mark.parametrize("order", [("behind", "current"), ("current", "behind")])
def test_two_hosts_yield_the_files_of_the_newer_catalog_in_either_order(order, tmp_path, out):
    old = {"/ledger": b"old", "/gone/removed": b"removed", "/moved": b"moved", "/kept": b"kept"}
    write(tmp_path / "behind", old | deployed("/www", {"/a": b"a1", "/secret": b"s"}))
    write(tmp_path / "current", old, elsewhere=["/kept", "/moved"])
    new = {"/ledger": b"new", "/gone": b"now a file"}
    write(tmp_path / "current", new | deployed("/www", {"/a": b"a2"}), ["/gone/removed", "/moved"])
    salvage(tmp_path / order[0], out)
    assert salvage(tmp_path / order[1], out)["complete"]
    assert files_in(out) == new | {"/kept": b"kept", "/www/a": b"a2"}
    if order[0] == "behind":
        outdated = files_in(out / "_dws/outdated")
        assert outdated.keys() == {"/ledger", "/gone/removed", "/moved", "/www/a", "/www/secret"}


def test_newer_catalog_confirms_an_upload_that_only_the_first_host_has(data, out, tmp_path):
    write(data, {"/old": b"old"})
    shutil.copytree(data, current := tmp_path / "current")
    write(current, {"/new": b"new"}, elsewhere=["/new"])
    shutil.copytree(data / "balancer", tmp_path / "saved")
    write(data, {"/new": b"new"})
    shutil.rmtree(data / "balancer")
    (tmp_path / "saved").rename(data / "balancer")
    assert salvage(data, out)["unconfirmed"]
    assert salvage(current, out)["complete"] and files_in(out) == {"/old": b"old", "/new": b"new"}


@pytest.mark.parametrize("order", [("lost", "recovered"), ("recovered", "lost")])
def test_upload_that_a_recovered_catalog_missed_is_saved_in_either_order(order, tmp_path, out):
    write(lost := tmp_path / "lost", {"/old": b"old", "/replaced": b"first"})
    shutil.copytree(lost, recovered := tmp_path / "recovered")
    write(lost, {"/missed": b"missed", "/old": b"missed too"})
    with closing(CopyStore(recovered / "balancer")) as catalog:
        catalog.promote()
        catalog.commit([replace(decision(catalog.decision + 1), unconfirmed=[])], catalog.head.epoch)
    write(recovered, {"/replaced": b"second"}, elsewhere=["/replaced"])
    write(recovered, {"/replaced": b"third"})
    salvage(tmp_path / order[0], out)
    summary = salvage(tmp_path / order[1], out)
    assert files_in(out) == {"/old": b"old", "/replaced": b"third"}
    assert files_in(out / "_dws/unconfirmed") == {"/missed": b"missed", "/old": b"missed too"}
    assert summary["unconfirmed"] == 2 and not summary["complete"] and not summary["missing"]
    assert files_in(out / "_dws/outdated").keys() <= {"/replaced"}


def test_recovered_catalog_revives_no_version_in_its_history(data, out):
    earlier.unpack(earlier.WITH_HISTORY, data)
    with closing(CopyStore(data / "balancer")) as catalog:
        catalog.promote()
    salvage(data, out)
    # This file had no history, and its bytes were not collected yet, so it looks like a missed upload.
    assert files_in(out / "_dws/unconfirmed").keys() == {earlier.REMOVED}


def test_folder_of_another_cluster_is_refused(data, out, tmp_path):
    write(data, {"/a": b"a"})
    salvage(data, out)
    earlier.unpack(earlier.WITH_HISTORY, other := tmp_path / "other")
    assert "another cluster" in run_dws("salvage", other, "-o", out, check=False).stderr
    assert files_in(out) == {"/a": b"a"}


def test_sites_appear_as_visitors_see_them_and_other_content_is_kept(data, out):
    sites = deployed("/www", {"/a": b"a", "/inner/b": b"outer"}) | deployed("/www/inner", {"/b": b"inner"})
    lost = deployed("/lost", {"/c": b"nameless"})
    write(data, sites | lost | {"/www/a": b"plain"}, elsewhere=[releases.state_name("/lost")])
    assert "missing: file names of the site /lost/" in salvage(data, out)["report"]
    assert files_in(out) == {"/www/a": b"a", "/www/inner/b": b"inner"}
    assert files_in(out / "_dws/hidden") == {"/www/a": b"plain", "/www/inner/b": b"outer"}
    assert b"nameless" in files_in(out / "_dws/unnamed").values()


def test_unfit_names_are_saved_inside_the_folder_and_replace_nothing(data, out, tmp_path):
    write(data, {"/edited": b"0", "/a": b"1", "/a/b": b"fits"})
    salvage(data, out)
    (out / "edited").write_bytes(b"mine")
    (tmp_path / "outside").mkdir()
    (out / "link").symlink_to(tmp_path / "outside")
    site = deployed("/www", {"/../../outside/x": b"2", "/nul\0": b"3"})
    write(data, site | {"/link/x": b"4", "/../outside/x": b"5", f"/{'é' * 200}/x": b"6", "/a/b/c": b"7"})
    assert "uncertain: /edited has other content" in salvage(data, out)["report"]
    assert files_in(out) == {"/edited": b"mine", "/a/b": b"fits"} and not files_in(tmp_path / "outside")
    assert b"".join(sorted(files_in(out / "_dws/renamed").values())) == b"01234567fits"


def test_unsuitable_directories_are_refused(data, out, tmp_path):
    def refusal(source: Path, target: Path, *flags: object) -> str:
        return run_dws("salvage", source, "-o", target, *flags, check=False).stderr

    write(data, {"/a": b"a"})
    (tmp_path / "link").symlink_to(data)
    assert "overlaps" in refusal(data, tmp_path / "link/out") and "overlaps" in refusal(data, tmp_path)
    assert "no stored files" in refusal(data / "balancer", out)
    assert "no stored files" in refusal(data, out, "--disk", tmp_path / "mistyped")
    with closing(LmdbCatalogStore(data / "balancer")):
        assert "dws is running" in refusal(data, out) and not out.exists()
    (out / "mine").mkdir(parents=True)
    assert "is not empty" in refusal(data, out)
    (data / "roster.json").touch()
    assert "only a part" in refusal(data / "webserver", out)


def test_second_host_names_the_content_that_the_first_one_had(tmp_path, out):
    pages = deployed("/www", {"/index.html": b"home"})
    content = {name for name, it in pages.items() if it == b"home"}
    write(tmp_path / "one", pages, elsewhere=pages.keys() - content)
    write(tmp_path / "two", pages, elsewhere=content)
    assert not salvage(tmp_path / "one", out)["complete"]
    assert salvage(tmp_path / "two", out)["complete"] and files_in(out) == {"/www/index.html": b"home"}


@pytest.mark.slow
def test_two_killed_hosts_yield_all_files(tmp_path, out):
    files = {f"/shop/{number}": os.urandom(30_000 * number) for number in range(12)}
    (site := tmp_path / "site").mkdir()
    with launch(tmp_path, hosts=0) as cluster:
        first = cluster.new().start("--disk", tmp_path / "disk")
        second = cluster.join(first)
        for text in ("live", "rolled back"):
            (site / "index.html").write_text(text)
            first.command("deploy", site, "--to", "/www")
        first.command("rollback", "/www")
        with first.client() as client:
            for name, content in (files | {"/shop/removed": b"removed"}).items():
                client.put({name: content}, copies=1)
        first.command("rm", "/shop/removed")
        one, two = first.directory, second.directory
        last = CatalogReader(one.balancer).decision
        until(lambda: freshness.confirmed_at(two.catalog_copy), "a copy of the catalog")
        until(lambda: CatalogReader(two.catalog_copy).decision >= last, "the copy to be current")
        assert "dws is running" in run_dws("salvage", one.path, "-o", out, check=False).stderr
    assert "only a copy" in salvage(two.path, out)["report"]
    assert salvage(one.path, out)["complete"]
    assert files_in(out) == files | {"/www/index.html": b"live"}

    (one.balancer / "catalog.mdb").unlink()
    salvage(one.path, again := tmp_path / "again", "--disk", (tmp_path / "disk").rename(tmp_path / "moved"))
    assert salvage(two.path, again)["complete"] and files_in(again) == files_in(out)
