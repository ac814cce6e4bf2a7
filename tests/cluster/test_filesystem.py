"""The fsspec file system with a real cluster: fsspec's own test suite, and libraries that use its URLs."""

import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from itertools import count
from pathlib import Path

import fsspec
import pytest
from fsspec.tests import abstract

import dws
from dws.limits import CHUNK_BYTES, LIST_MAX_ENTRIES
from tests.cluster.conftest import ClusterUnderTest, close_shared_clients, running_cluster

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
FOLDERS = count()


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterUnderTest]:
    directory = tmp_path_factory.mktemp("filesystem")
    with running_cluster(directory, keys=new_keys(directory)) as cluster:
        yield cluster
        close_shared_clients()


def new_keys(directory: Path) -> Path:
    subprocess.run([sys.executable, "-m", "dws", "keys", "init", directory / "keys"], check=True)
    return directory / "keys"


@pytest.fixture(autouse=True)
def environment(running: ClusterUnderTest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DWS_BALANCER", running.endpoint)
    monkeypatch.setenv("DWS_KEY", running.key("write").line())


@pytest.fixture
def fs():
    return fsspec.filesystem("dws")


@pytest.fixture
def folder() -> str:
    return f"/test-{next(FOLDERS)}"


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


def test_every_form_of_url_names_the_same_page(running: ClusterUnderTest, fs, folder: str) -> None:
    fs.pipe(f"{folder}/a b#?.txt", b"text")
    for start in ("dws:/", "dws://", running.endpoint.replace("tcp", "dws")):
        found, path = fsspec.url_to_fs(f"{start}{folder}/a b#?.txt")
        assert (path, found.cat_file(path, 1, -1)) == (f"{folder}/a b#?.txt", b"ex")
    with pytest.raises(ValueError, match="is not in the cluster of this file system"):
        fs.rm(f"dws://127.0.0.1:9{folder}", recursive=True)


def test_listings_are_complete_and_hide_internal_pages(running: ClusterUnderTest, fs, folder: str) -> None:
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


def test_errors_are_those_of_a_file_system(running: ClusterUnderTest, fs, folder: str) -> None:
    for call in (fs.open, fs.info, fs.ls, fs.rm, fs.rm_file, fs.modified, lambda name: fs.cp(name, "/b")):
        with pytest.raises(FileNotFoundError):
            call(f"{folder}/missing")
    with pytest.raises(FileExistsError), fs.open(f"{folder}/a", "xb"):
        fs.pipe(f"{folder}/a", b"first")
    move = partial(fs.mv, path2="/elsewhere")
    for call, says in ((fs.rm, "Is a directory"), (fs.rmdir, "not empty"), (move, "needs recursive")):
        with pytest.raises(OSError, match=says):
            call(folder)
    with pytest.raises(ValueError, match="mode 'ab'"):
        fs.open(f"{folder}/a", "ab")
    with pytest.raises(PermissionError):
        fsspec.filesystem("dws", key=running.key("read").line()).pipe(f"{folder}/a", b"second")
    assert fs.cat(f"{folder}/a") == b"first"


def test_an_unreachable_cluster_is_not_taken_for_a_missing_file() -> None:
    unreachable = fsspec.filesystem("dws", balancer="tcp://127.0.0.1:9", timeout_s=0.05)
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


def run(*arguments: object) -> str:
    """Run Python in a process of its own, because the data libraries start threads and take much memory."""
    done = subprocess.run([sys.executable, *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_the_pandas_example(fs) -> None:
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


def test_reading_one_parquet_column_transfers_little_more_than_that_column() -> None:
    output = run(Path(__file__).with_name("parquet_column.py"))
    _, file_bytes, column_bytes, _, chunks = map(int, output.splitlines()[1].split())
    assert file_bytes > 200e6
    # Each of the two row groups may start and end inside a chunk, and the footer takes one more.
    assert column_bytes <= chunks * CHUNK_BYTES <= column_bytes + 5 * CHUNK_BYTES < file_bytes / 10
