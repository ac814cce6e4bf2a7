"""The fsspec file system with a real cluster: fsspec's own test suite, and libraries that use its URLs."""

import copy
import gc
import random
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import fsspec
import pytest
from fsspec.tests import abstract

import dws
from dws.protocol.limits import CHUNK_BYTES, LIST_MAX_ENTRIES
from dws.protocol.s3 import CHECKSUM_NAMES, ETAG
from tests.cluster.actions import unused_endpoint
from tests.cluster.conftest import close_shared_clients
from tests.support.launcher.cluster import new_name
from tests.support.launcher.launch import Cluster
from tests.support.ports import free_port

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[3]
LARGE = random.Random(0).randbytes(3 * CHUNK_BYTES + 5)
COMPRESSIONS = fsspec.available_compressions()


@pytest.fixture(scope="module")
def running(shared_cluster: Cluster) -> Iterator[Cluster]:
    yield shared_cluster
    close_shared_clients()


@pytest.fixture
def balancer_url(running: Cluster) -> str:
    return running.node("balancer")["endpoint"].replace("tcp", "dws")


@pytest.fixture(autouse=True)
def environment(running: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DWS_BALANCER", running.endpoint)
    monkeypatch.setenv("DWS_KEY", running.key("write").line())


@pytest.fixture
def fs():
    return fsspec.filesystem("dws")


@pytest.fixture
def folder() -> str:
    return f"/{new_name()}"


class Fixtures(abstract.AbstractFixtures):
    @pytest.fixture
    def fs(self):
        return fsspec.filesystem("dws")

    @pytest.fixture
    def fs_path(self, folder: str) -> str:
        return folder

    @pytest.fixture
    def supports_empty_directories(self) -> bool:
        return False


class TestCopy(abstract.AbstractCopyTests, Fixtures):
    pass


class TestGet(abstract.AbstractGetTests, Fixtures):
    pass


class TestPut(abstract.AbstractPutTests, Fixtures):
    pass


class TestPipe(abstract.AbstractPipeTests, Fixtures):
    pass


class TestOpen(abstract.AbstractOpenTests, Fixtures):
    pass


def test_every_form_of_url_names_the_same_page(balancer_url: str, fs, folder: str) -> None:
    fs.pipe(f"{folder}/a b#?.txt", b"text")
    for start in ("dws:/", "dws://", balancer_url):
        found, path = fsspec.url_to_fs(f"{start}{folder}/a b#?.txt")
        assert (path, found.cat_file(path, 1, -1)) == (f"{folder}/a b#?.txt", b"ex")
    with pytest.raises(ValueError, match="is not in the cluster of this file system"):
        fs.rm(f"dws://127.0.0.1:{free_port()}{folder}", recursive=True)


def test_listings_are_complete_and_hide_internal_pages(running: Cluster, fs, folder: str) -> None:
    names = [f"{folder}/{number:04}" for number in range(LIST_MAX_ENTRIES)]
    with running.client() as client:
        client.put(dict.fromkeys(names, b""))
        client.put({f"{folder}/z/deep/page": b"1", f"{folder}-other": b""})
        client.create_bucket("listed")
    assert fs.ls(folder, detail=False) == [*names, f"{folder}/z"]
    assert fs.find(folder) == [*names, f"{folder}/z/deep/page"]
    assert fs.find(f"{folder}/z", withdirs=True) == fs.find(f"{folder}/z", withdirs=True, maxdepth=9)
    assert not [name for name in fs.find("/", withdirs=True) + fs.ls("/", detail=False) if "_dws" in name]
    fs.rm(folder, recursive=True)
    assert not fs.exists(folder) and fs.exists(f"{folder}-other")


def test_a_move_keeps_the_metadata(fs, folder: str) -> None:
    fs.pipe_file(f"{folder}/from/a", b"text", content_type="text/x-mine")
    fs.mv(f"{folder}/from", f"{folder}/to", recursive=True)
    [info] = fs.find(folder, detail=True).values()
    assert (info["name"], info["content_type"]) == (f"{folder}/to/a", "text/x-mine")


@pytest.mark.parametrize(
    ("source", "target", "left"),
    [
        ("/*", "/archive/", "/archive/a"),
        ("", "/old", "/old/a"),
        ("/a", "/", "/a"),
        ("/*", "/", "/a"),
    ],
)
def test_a_move_into_its_own_source_loses_nothing(fs, folder: str, source, target, left) -> None:
    fs.pipe(f"{folder}/a", b"text")
    fs.mv(folder + source, folder + target, recursive=True)
    assert fs.find(folder) == [folder + left] and fs.cat(folder + left) == b"text"


def test_a_missing_key_is_reported_until_it_is_set(fs, folder: str, monkeypatch: pytest.MonkeyPatch) -> None:
    fs.pipe(f"{folder}/a", b"text")
    with monkeypatch.context() as without_key:
        without_key.delenv("DWS_KEY")
        for call in (fs.isdir, lambda name: list(fs.walk(name))):
            with pytest.raises(PermissionError, match="requires a key"):
                call(folder)
    assert list(fs.walk(folder)) == [(folder, [], ["a"])] and not list(fs.walk(f"{folder}/missing"))


def test_file_system_raises_standard_python_exceptions(running: Cluster, fs, folder: str) -> None:
    for call in (fs.open, fs.info, fs.ls, fs.rm, fs.rm_file, fs.modified, lambda name: fs.cp(name, "/b")):
        with pytest.raises(FileNotFoundError):
            call(f"{folder}/missing")
    with pytest.raises(FileExistsError), fs.open(f"{folder}/a", "xb"):
        fs.pipe(f"{folder}/a", b"first")
    move = partial(fs.mv, path2="/elsewhere")
    for call, says in ((fs.rm, "Is a directory"), (fs.rmdir, "not empty"), (move, "needs recursive")):
        with pytest.raises(OSError, match=says):
            call(folder)
    with pytest.raises(ValueError, match="the modes are"):
        fs.open(f"{folder}/a", "r+b")
    with pytest.raises(ValueError, match="mode must be 'overwrite' or 'create'"):
        fs.pipe_file(f"{folder}/a", b"second", mode="append")
    with pytest.raises(PermissionError):
        fsspec.filesystem("dws", key=running.key("read").line()).pipe(f"{folder}/a", b"second")
    assert fs.cat(f"{folder}/a") == b"first"


def test_an_unreachable_cluster_is_not_taken_for_a_missing_file() -> None:
    unreachable = fsspec.filesystem("dws", balancer=unused_endpoint(), timeout_s=0.05)
    for call in (unreachable.exists, unreachable.isfile, unreachable.isdir):
        with pytest.raises(dws.Unreachable):
            call("/a")


@pytest.mark.parametrize("suffix", ["txt", "txt.gz"])
def test_a_failed_write_stores_nothing(fs, folder: str, suffix: str) -> None:
    with pytest.raises(KeyError), fsspec.open(f"dws:/{folder}/a.{suffix}", "w", compression="infer") as file:
        file.write("half")
        raise KeyError
    assert not fs.exists(folder)


def test_a_transaction_stores_its_files_at_its_end(fs, folder: str) -> None:
    with fs.transaction:
        fs.pipe(f"{folder}/kept", b"1")
        with pytest.raises(KeyError), fs.open(f"{folder}/failed", "wb"):
            raise KeyError
        assert not fs.exists(folder)
    with pytest.raises(KeyError), fs.transaction:
        fs.pipe(f"{folder}/dropped", b"1")
        raise KeyError
    assert fs.find(folder) == [f"{folder}/kept"]


@pytest.mark.parametrize("compression", COMPRESSIONS)
@pytest.mark.parametrize(("kind", "data"), [("b", b"data"), ("t", "data")])
def test_a_compressed_file_is_stored_only_by_a_clean_close(fs, folder: str, compression, kind, data) -> None:
    options = {"encoding": "utf-16"} if kind == "t" else {}
    open_page = partial(fs.open, folder, compression=compression, **options)
    with open_page("w" + kind) as file:
        file.write(data)
    with pytest.raises(KeyError), open_page("w" + kind) as file:
        file.write(data[:2])
        raise KeyError
    with pytest.raises(FileExistsError), open_page("w" + kind, if_version=0) as file:
        file.write(data[:2])
    with pytest.warns(RuntimeWarning, match="was not stored"):
        open_page("w" + kind).write(data[:2])
        gc.collect()
    with fsspec.open(f"dws:/{folder}", "r" + kind, compression=compression, **options) as file:
        assert file.read() == data


@pytest.mark.parametrize("options", [{"compression": "unknown"}, {"encoding": "unknown"}])
def test_a_file_that_fails_to_open_stores_nothing(fs, folder: str, options) -> None:
    with fs.transaction, pytest.raises((ValueError, LookupError)):
        fs.open(folder, "w", **options)
    assert not fs.exists(folder)


@pytest.mark.parametrize("compression", [each for each in COMPRESSIONS if each != "zip"])
def test_appending_creates_and_extends_a_page(fs, folder: str, compression) -> None:
    for line in ("one\n", "two\n"):
        with fs.open(folder, "a", compression=compression, encoding="utf-16") as file:
            file.write(line)
    with fsspec.open(f"dws:/{folder}", "r", compression=compression, encoding="utf-16") as file:
        assert file.read() == "one\ntwo\n"


def test_appending_to_a_zip_archive_is_refused(fs, folder: str) -> None:
    fs.pipe_file(folder, b"one", compression="zip")
    with pytest.raises(ValueError, match="cannot append to the ZIP archive"):
        fs.open(folder, "ab", compression="zip")


def test_appending_keeps_metadata_and_concurrent_writes(running: Cluster, fs, folder: str) -> None:
    extra = {"owner": "me", ETAG: "0" * 32} | dict.fromkeys(CHECKSUM_NAMES, "old")
    fs.pipe_file(folder, LARGE, content_type="text/x-mine", extra=extra, keep_s=3600, copies=1)
    with running.client() as client:
        old = client.stat([folder])[0].record
        with pytest.raises(FileExistsError), fs.open(folder, "ab") as slow, fs.open(folder, "ab") as quick:
            slow.write(b"slow")
            quick.write(b"quick")
        new = client.stat([folder])[0].record
    assert fs.cat(folder) == LARGE + b"quick"
    assert (new.content_type, new.extra, new.copies) == ("text/x-mine", {"owner": "me"}, 1)
    assert new.expires == old.expires


@pytest.mark.parametrize("compression", COMPRESSIONS)
def test_a_transaction_stores_all_data_of_an_unclosed_file(fs, folder: str, compression) -> None:
    with fs.transaction:
        file = fs.open(folder, "w", compression=compression)
        file.write("kept")
    with pytest.raises(KeyError), fs.transaction:
        fs.open(folder, "w", compression=compression).write("dropped")
        raise KeyError
    with fsspec.open(f"dws:/{folder}", "r", compression=compression) as file:
        assert file.read() == "kept"


@pytest.mark.parametrize("compression", COMPRESSIONS)
def test_a_transaction_stores_a_text_file_that_was_opened_by_url(fs, folder: str, compression) -> None:
    with fs.transaction:
        with fsspec.open(f"dws:/{folder}", "w", compression=compression) as file:
            file.write("kept")
        del file
    with fsspec.open(f"dws:/{folder}", "r", compression=compression) as file:
        assert file.read() == "kept"


def test_a_transaction_fails_if_one_of_its_files_was_dropped(fs, folder: str) -> None:
    with pytest.raises(ValueError, match="never closed"), pytest.warns(RuntimeWarning), fs.transaction:
        fsspec.open(f"dws:/{folder}", "w").open().write("half")
    assert not fs.exists(folder)


def test_an_append_continues_the_earlier_writes_of_its_transaction(fs, folder: str) -> None:
    with fs.transaction:
        for mode in "xaa":
            with fs.open(folder, mode) as file:
                file.write(mode)
        with pytest.raises(KeyError), fs.open(folder, "a") as file:
            file.write("half")
            raise KeyError
        with pytest.raises(RuntimeError, match="cannot be nested"), fs.transaction:
            pass
        assert not fs.exists(folder)
    assert fs.cat(folder) == b"xaa"


def test_writes_are_stored_after_a_transaction_failed_to_commit(fs, folder: str) -> None:
    fs.pipe(folder, b"first")
    with pytest.raises(FileExistsError), fs.transaction:
        fs.pipe_file(folder, b"second", if_version=0)
    fs.pipe(folder, b"third")
    assert fs.cat(folder) == b"third"


@pytest.mark.parametrize("size", [0, 9, CHUNK_BYTES, len(LARGE)])
def test_a_copy_of_an_open_file_has_its_position(fs, folder: str, size: int) -> None:
    fs.pipe(folder, LARGE[:size])
    with fs.open(folder, size=size, default_cache="none") as file:
        file.read(2)
        with copy.deepcopy(file) as second:  # this uses the protocol of pickle
            assert second.read() == file.read() == LARGE[2:size]


@pytest.mark.parametrize("size", [9, len(LARGE)])
def test_a_copy_of_an_open_file_never_reads_another_version(fs, folder: str, size: int) -> None:
    fs.pipe(folder, LARGE[:size])
    with fs.open(folder) as file:
        fs.pipe(folder, bytes(size))
        with copy.deepcopy(file) as second, pytest.raises(dws.Unavailable, match="was replaced"):
            second.read()


def test_cp_file_reports_the_source_and_the_name_of_its_copy(fs, folder: str) -> None:
    source, target, copies = f"{folder}/a", f"{folder}/b", []
    fs.pipe(source, b"a")
    fs.cp_file(source, target, on_copied=lambda page, name: copies.append((page.name, fs.cat(name), name)))
    assert copies == [(source, b"a", target)]


#: fsspec's block cache does not close the local file that it maps.
UNCLOSED_CACHE_FILE = pytest.mark.filterwarnings("ignore:unclosed file:ResourceWarning")


@UNCLOSED_CACHE_FILE
@pytest.mark.parametrize("cache", ["blockcache", "filecache", "simplecache"])
@pytest.mark.parametrize("size", [9, len(LARGE)])
def test_fsspec_caches_serve_previously_read_data(
    fs, folder: str, tmp_path: Path, cache: str, size: int
) -> None:
    open_page = partial(fsspec.open, f"{cache}::dws:/{folder}", **{cache: {"cache_storage": str(tmp_path)}})
    with open_page("wb") as file:
        file.write(LARGE[:size])
    for start in (size // 2, 0):
        with open_page() as file:
            file.seek(start)
            assert file.read() == LARGE[start:size]
    fs.rm(folder)
    with open_page() as file:
        assert file.read() == LARGE[:size]


@UNCLOSED_CACHE_FILE
@pytest.mark.parametrize("size", [len(LARGE), len(LARGE) + 1])
def test_the_block_cache_never_mixes_versions(fs, folder: str, tmp_path: Path, size: int) -> None:
    cached = fsspec.filesystem("blockcache", fs=fs, cache_storage=str(tmp_path))
    fs.pipe(folder, LARGE)
    assert cached.head(folder, 9) == LARGE[:9]
    fs.pipe(folder, bytes(size))
    with pytest.raises(OSError, match="clear_cache"):
        cached.cat_file(folder)
    cached.clear_cache()
    assert cached.cat_file(folder) == bytes(size)


def test_urls_keep_their_balancer(balancer_url: str, fs, folder: str) -> None:
    fs.pipe(f"{folder}/a", b"text")
    for each in (balancer_url, f"{balancer_url},localhost:{free_port()}", "dws://"):
        [file] = fsspec.open_files(f"{each}{folder}/*", use_listings_cache=False)
        assert file.full_name == f"{each}{folder}/a"
        assert file.fs.cat(file.full_name) == b"text"


@pytest.mark.parametrize("chain", ["", "simplecache::"])
def test_a_list_of_urls_cannot_mix_clusters(balancer_url: str, chain: str) -> None:
    start = chain + balancer_url
    assert [file.path for file in fsspec.open_files([f"{start}/a", f"{start}/b"])] == ["/a", "/b"]
    with pytest.raises(ValueError, match="is not in the cluster of this file system"):
        fsspec.open_files([f"{start}/a", f"{chain}dws://127.0.0.1:{free_port()}/b"])


def run(*arguments: object) -> str:
    """Run Python in a process of its own, because the data libraries start threads and take much memory."""
    done = subprocess.run([sys.executable, *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_pandas_example_writes_and_reads_a_parquet_file(fs) -> None:
    assert run(ROOT / "examples/parquet_with_pandas.py") == "{'Lima': 4, 'Oslo': 8}\n"
    assert fs.cat_file("/reports/sales.parquet", end=4) == b"PAR1"


LIBRARIES = """
import dws.apps, fsspec, numpy, pandas, polars, pyarrow.parquet, xarray

frame = pandas.DataFrame({"key": [1, 2, 2], "value": [0.5, 1.5, 2.5]})
frame.to_csv("dws://libraries/a.csv.gz", index=False)
assert pandas.read_csv("dws://libraries/a.csv.gz").equals(frame)
frame.to_parquet("dws://libraries/parts", partition_cols=["key"])
assert pandas.read_parquet("dws://libraries/parts", filters=[("key", "=", 2)])["value"].sum() == 4

table = pyarrow.Table.from_pandas(frame)
pyarrow.parquet.write_table(table, "fsspec+dws://libraries/arrow.parquet")
assert pyarrow.parquet.read_table("fsspec+dws://libraries/arrow.parquet").equals(table)

read = polars.read_parquet("dws://libraries/arrow.parquet", use_pyarrow=True)
read.write_parquet("fsspec+dws://libraries/polars.parquet", use_pyarrow=True)
assert pandas.read_parquet("dws://libraries/polars.parquet").equals(frame)
with fsspec.open("dws://libraries/native.parquet", "wb") as file:
    read.write_parquet(file)
with fsspec.open("dws://libraries/native.parquet") as file:
    assert polars.read_parquet(file).equals(read)

frame.to_xarray().to_zarr("dws://libraries/a.zarr", mode="w")
assert xarray.open_zarr("dws://libraries/a.zarr")["value"].sum() == 4.5

client = dws.apps.client()
with client.open("/libraries/a.npz", "wb") as file:
    numpy.savez(file, a=numpy.arange(500_000), b=numpy.ones(3))
with client.open("/libraries/a.npz") as file:
    assert numpy.load(file)["a"][-1] == 499_999
"""


def test_data_libraries_read_and_write_by_url() -> None:
    run("-c", LIBRARIES)


@pytest.mark.release
def test_dask_works_in_several_processes(balancer_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DWS_BALANCER", "invalid")  # a call fails if it loses the balancer of its URL
    run(Path(__file__).with_name("dask_program.py"), balancer_url + "/dask")


def test_reading_one_parquet_column_transfers_little_more_than_that_column() -> None:
    output = run(Path(__file__).with_name("parquet_column.py"))
    _, file_bytes, column_bytes, _, chunks = map(int, output.splitlines()[1].split())
    assert file_bytes > 200e6
    # Each of the two row groups may start and end inside a chunk, and the footer takes one more.
    assert column_bytes <= chunks * CHUNK_BYTES <= column_bytes + 5 * CHUNK_BYTES < file_bytes / 10


def test_s3_folder_markers_are_directories(fs, folder: str) -> None:
    client = fs._client
    client.put({f"{folder}/{it}/ ": b"" for it in ("table", "table/empty", "spare")})
    client.put({f"{folder}/table/0.parquet": b"PAR1", f"{folder}-b/ ": b"data"})
    assert fs.find(folder) == [f"{folder}/table/0.parquet"] and fs.find(f"{folder}-b") == [f"{folder}-b/ "]
    assert fs.isdir(f"{folder}/spare") and fs.ls(f"{folder}/spare") == []
    fs.rmdir(f"{folder}/spare")
    fs.mv(f"{folder}/table", f"{folder}/moved", recursive=True)
    found = [name.removeprefix(folder) for name in fs.find(folder, withdirs=True)]
    assert found == ["", "/moved", "/moved/0.parquet", "/moved/empty"]
    fs.rm(folder, recursive=True)
    assert not list(client.list(f"{folder}/"))
