"""`dws get`: where pages are written, and what stays when one fails."""

import io
import time
from pathlib import Path

import pytest
from msgspec.structs import replace

from dws import errors
from dws.cli.files import downloads
from tests.cli.fake_client import FakeClient, Run, tree


def test_get_writes_to_the_given_file_directory_or_stdout(run: Run, client: FakeClient) -> None:
    client.add("/docs/a.html", b"A")
    client.add("/b.html", b"B")
    assert run("get", "/docs/a.html").exit_code == 0
    assert Path("a.html").read_bytes() == b"A"
    assert run("get", "/docs/a.html", "-o", "new.html").exit_code == 0
    assert Path("new.html").read_bytes() == b"A"
    assert run("get", "/docs/a.html", "/b.html", "-o", "both").exit_code == 0
    assert Path("both/b.html").read_bytes() == b"B"
    assert run("get", "/b.html", "-o", "both/").exit_code == 0
    assert run("get", "/docs/a.html", "/b.html", "-o", "-").stdout_bytes == b"AB"
    assert not list(Path().rglob("*.part"))


def test_get_of_a_missing_page_exits_3_and_keeps_the_local_file(run: Run, client: FakeClient) -> None:
    client.add("/there", b"T")
    Path("gone").write_text("old")
    result = run("get", "/gone", "/there")
    assert result.exit_code == 3
    assert "/gone: there is no such file" in result.stderr
    assert Path("there").read_bytes() == b"T"
    assert Path("gone").read_text() == "old"
    assert sorted(path.name for path in Path().iterdir()) == ["gone", "there"]
    assert run("get", "/gone", "-o", "-").exit_code == 3
    assert run("get", "-r", "/nothing").exit_code == 3


def test_get_recursive_writes_the_tree_below_the_prefix(run: Run, client: FakeClient) -> None:
    for name in ("/docs/a", "/docs/b/c", "/docs-old/x", "/docs", "/big"):
        client.add(name, name.encode())
    client.add("/docs/big", bytes(400_000))
    assert run("get", "-r", "/docs", "-o", "out").exit_code == 0
    assert written("out") == ["a", "b/c", "big", "docs"]
    assert run("get", "-r", "/docs/", "-o", "below").exit_code == 0
    assert written("below") == ["a", "b/c", "big"]
    assert Path("below/b/c").read_text() == "/docs/b/c"


def written(directory: str) -> list[str]:
    return sorted(
        path.relative_to(directory).as_posix() for path in Path(directory).rglob("*") if path.is_file()
    )


def test_put_then_get_recursive_gives_the_same_tree(run: Run) -> None:
    tree(Path(), "site/index.html", "site/deep/er/x", "site/.hidden", "site/sp ace", "site/ünï")
    assert run("put", "site", "--to", "/copy", "--include-hidden").exit_code == 0
    assert run("get", "-r", "/copy", "-o", "back").exit_code == 0
    assert written("back") == written("site")
    assert all(
        (Path("back") / name).read_bytes() == (Path("site") / name).read_bytes() for name in written("site")
    )


def test_get_lists_conflicting_local_paths_and_writes_nothing(run: Run, client: FakeClient) -> None:
    for name in ("/a", "/a/b", "/c", "/x/c"):
        client.add(name)
    result = run("get", "-r", "/", "-o", "out")
    assert result.exit_code == 1
    assert "/a would be a file, but /a/b needs a folder there" in result.stderr
    assert "/x/c and /c would both be saved as c" in run("get", "/c", "/x/c").stderr
    result = run("get", "-r", "/c", "/x", "-o", "out")
    assert "would both be saved as c" in result.stderr
    assert not Path("out").exists()


def test_skip_unfit_skips_pages_with_conflicting_local_paths(run: Run, client: FakeClient) -> None:
    for name in ("/a", "/a/b", "/a/b/c", "/x/a"):
        client.add(name, name.encode())
    result = run("get", "-r", "/", "-o", "out", "--skip-unfit")
    assert result.exit_code == 0
    assert "skipped: /a would be a file, but /a/b needs a folder there" in result.stderr
    assert "skipped: /a/b would be a file, but /a/b/c needs a folder there" in result.stderr
    assert written("out") == ["a/b/c", "x/a"]
    # As it was left, it is written again.
    assert run("get", "-r", "/", "-o", "out", "--skip-unfit").exit_code == 0
    assert run("get", "/a", "/x/a", "-o", "flat", "--skip-unfit").exit_code == 0
    assert Path("flat/a").read_text() == "/a"


def test_get_lists_unusable_local_paths_before_writing_any_file(run: Run, client: FakeClient) -> None:
    longest = "ü" * 127 + "x"  # 255 bytes
    for name in ("/fine", "/dir/page", "/file/page", f"/{longest}", f"/{longest}y", f"/{longest}y/page"):
        client.add(name)
    Path("out/fine").mkdir(parents=True)
    Path("out/file").write_text("in the way")
    result = run("get", "-r", "/", "-o", "out")
    assert result.exit_code == 1
    assert "/fine: out/fine is a directory" in result.stderr
    assert "/file/page: out/file is a file, but a directory is needed there" in result.stderr
    assert result.stderr.count("(limit: 255 bytes)") == 2
    assert written("out") == ["file"]
    assert run("get", "-r", "/", "-o", "out", "--skip-unfit").exit_code == 0
    assert written("out") == ["dir/page", "file", longest]


def test_recursive_get_preserves_valid_modification_times(run: Run, client: FakeClient) -> None:
    times = {"/then": 1_000_000_000.25, "/unknown": 0.0, "/absurd": 1e300, "/no-number": float("nan")}
    for name, modified in times.items():
        client.add(name)
        client.pages[name] = (replace(client.pages[name][0], modified=modified), b"x")
    client.add("/large", bytes(400_000))
    client.pages["/large"] = (replace(client.pages["/large"][0], modified=5.0), bytes(400_000))
    began = time.time() - 60
    assert run("get", "-r", "/", "-o", "out").exit_code == 0
    assert Path("out/then").stat().st_mtime == times["/then"]
    assert Path("out/large").stat().st_mtime == 5.0
    assert all(Path("out", name).stat().st_mtime > began for name in ("unknown", "absurd", "no-number"))


@pytest.mark.parametrize("size_bytes", [1, 400_000])
def test_page_that_is_replaced_after_the_listing_gets_its_own_time(
    run: Run, client: FakeClient, monkeypatch: pytest.MonkeyPatch, size_bytes: int
) -> None:
    def store(name: str, data: bytes, modified: float) -> None:
        client.add(name, data)
        client.pages[name] = (replace(client.pages[name][0], modified=modified), data)

    store("/a", bytes(size_bytes), 5.0)
    store("/b", b"b", 5.0)
    listed = list(client.list())
    monkeypatch.setattr(client, "list", lambda *_, **__: iter(listed))
    store("/a", b"new", 7.0)
    assert run("get", "-r", "/", "-o", "out").exit_code == 0
    assert (Path("out/a").read_bytes(), Path("out/a").stat().st_mtime) == (b"new", 7.0)


def test_get_never_writes_outside_the_target_directory(run: Run, client: FakeClient, tmp_path: Path) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    Path("out").mkdir()
    Path("out/link").symlink_to(outside)
    client.add("/link/file")
    result = run("get", "-r", "/", "-o", "out")
    assert result.exit_code == 1
    assert "symbolic link" in result.stderr
    assert not list(outside.iterdir())
    client.pages.clear()
    client.add("/../../outside/file")
    result = run("get", "-r", "/", "-o", "out")
    assert result.exit_code == 2
    assert not list(outside.iterdir())


def test_a_failed_download_keeps_the_old_file(run, client, monkeypatch):
    def download(name, file, **options):
        file.write(b"new")
        raise errors.IntegrityError("wrong digest")

    client.add("/page", b"new")
    monkeypatch.setattr(client, "download", download)
    Path("page").write_text("old")
    assert "wrong digest" in run("get", "/page").stderr
    assert Path("page").read_text() == "old"
    assert not list(Path().glob(".*.part"))


def test_binary_output_to_a_terminal_prints_a_warning(capsys: pytest.CaptureFixture[str]) -> None:
    terminal = io.BytesIO()
    sink = downloads.TerminalWarner(terminal)
    sink.write(b"text")
    sink.write(b"\0binary")
    assert capsys.readouterr().err == ""
    downloads.TerminalWarner(terminal).write(b"\x7fELF\0")
    assert "is binary" in capsys.readouterr().err
    assert terminal.getvalue() == b"text\0binary\x7fELF\0"


def test_a_large_tree_is_checked_as_a_whole_before_any_file_is_written(
    run: Run, client: FakeClient, tmp_path: Path
) -> None:
    for name in ["/a", *(f"/a-{number}" for number in range(1500)), "/a/b"]:
        client.add(name)
    result = run("get", "-r", "/", "-o", str(tmp_path / "out"))
    assert "/a would be a file, but /a/b needs a folder there" in result.stderr
    assert result.exit_code == 1 and not (tmp_path / "out").exists()


def test_get_names_a_missing_folder_and_what_it_replaced_before_a_failure(run, client, monkeypatch):
    def download(name, file, **_):
        if name == "/docs/b":
            raise errors.TimedOut("no answer")
        return FakeClient.download(client, name, file)

    for name in ("/docs/a", "/docs/b"):
        client.add(name, bytes(400_000))
    tree(Path(), "out/a")
    monkeypatch.setattr(client, "download", download)
    result = run("get", "-r", "/docs", "/typo", "-o", "out")
    assert result.exit_code == 3 and "no files found under /typo" in result.stderr
    assert Path("out/a").read_text() == "this is out/a"
    result = run("get", "-r", "/docs", "-o", "out")
    assert result.exit_code == 4 and "out/a (replaced)" in result.stderr


def test_get_asks_before_it_replaces_a_read_only_file_and_refuses_a_local_name(run, client, monkeypatch):
    client.add("/a")
    tree(Path(), "a")
    monkeypatch.setattr("dws.cli.prompts.is_interactive", lambda: True)
    assert "for a local target" in run("get", "/a", str(Path("copy").absolute())).stderr
    monkeypatch.setattr("os.access", lambda *_: False)  # root may write to any file
    assert "read-only files: a" in run("get", "/a", stdin=b"n").stderr
    monkeypatch.setattr("dws.cli.prompts.is_interactive", lambda: False)
    assert run("get", "/a").exit_code == 8
    assert Path("a").read_text() == "this is a"
