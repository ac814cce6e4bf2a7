"""`dws put`: names from paths, what cannot be stored, and what is said of what was."""

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from dws.protocol.messages import ABSENT
from dws.protocol.names import make_version
from dws.sdk.inputs.file_scan import scan
from tests.cli.fake_client import FakeClient, Run, tree


def test_scan_maps_local_paths_to_page_names(tmp_path: Path) -> None:
    tree(tmp_path, "site/index.html", "site/.hidden", "site/img/logo.svg", "note.txt", "a/b")
    (tmp_path / "site/empty").mkdir()

    def names(to: str, *paths: str) -> list[str]:
        return [page.name for page in scan([str(tmp_path / path) for path in paths], to)]

    assert names("/", "site") == ["/.hidden", "/img/logo.svg", "/index.html"]
    assert names("/", "site/") == names("/", "site")
    assert names("/docs", "site") == ["/docs/.hidden", "/docs/img/logo.svg", "/docs/index.html"]
    assert names("/docs/", "site") == names("/docs", "site")
    assert names("/", "note.txt") == ["/note.txt"]
    assert names("/x/y", "note.txt", "a") == ["/x/y/b", "/x/y/note.txt"]
    assert names("/", "site/empty") == []


def test_put_lists_all_unstorable_files_and_uploads_nothing(run: Run, client: FakeClient) -> None:
    tree(Path(), "site/good", "site/deep/good")
    Path("site/link").symlink_to("good")
    Path("site/deep/directory").symlink_to("..")
    os.mkfifo("site/pipe")
    Path(os.fsdecode(b"site/latin-\xe9")).write_text("x")
    Path("site/line\nbreak").write_text("x")
    result = run("put", "site", "--to", "/x")
    assert result.exit_code == 2
    assert not client.puts
    listed = result.stderr.splitlines()[1:]
    assert [line.strip().partition(": ")[0] for line in listed] == [
        "site/deep/directory", "site/latin-\\xe9", "site/link", "site/pipe",
    ]  # fmt: skip
    assert "symbolic link" in listed[0]
    assert "UTF-8" in listed[1]


def test_links_are_followed_and_files_left_out_on_request(run: Run, client: FakeClient) -> None:
    tree(Path(), "site/v1/page", "site/page.bak", "site/tmp/x")
    Path("site/current").symlink_to("v1")
    assert run("put", "site", "--follow-links", "--exclude", "*.bak", "--exclude", "tmp/").exit_code == 0
    assert sorted(client.pages) == ["/current/page", "/v1/page"]
    result = run("put", "site", "--exclude", "")
    assert result.exit_code == 2
    assert "cannot exclude ''" in result.stderr


def test_two_files_for_one_page_are_refused(run: Run, client: FakeClient) -> None:
    tree(Path(), "a/x", "b/x")
    result = run("put", "a/.", "b/.")
    assert result.exit_code == 2
    assert "b/x: has the same stored name (/x) as a/x" in result.stderr
    assert not client.puts


def test_put_refuses_a_directory_symlink_without_a_trailing_slash(run: Run, client: FakeClient) -> None:
    tree(Path(), "v1/page")
    Path("current").symlink_to("v1")
    assert run("put", "current").exit_code == 2
    assert run("put", "current/").exit_code == 0
    assert list(client.pages) == ["/page"]


def test_put_of_a_missing_file_exits_1_with_an_error(run: Run) -> None:
    result = run("put", "nowhere")
    assert result.exit_code == 1
    assert result.stderr == "dws: error: nowhere: No such file or directory\n"


def test_put_passes_conditions_copies_and_timeout_to_the_client(run: Run, client: FakeClient) -> None:
    tree(Path(), "site/a", "site/b")
    os.utime("site/a", (1000, 1000))
    assert run("put", "site/a", "--if-absent", "--copies", "3", "--timeout", "7").exit_code == 0
    assert run("put", "site", "--if-absent", "--copies", "3", "--timeout", "7").exit_code == 0
    one, many, _ = ({key: value for key, value in put.items() if key != "pages"} for put in client.puts)
    assert one.pop("on_progress") and one.pop("extras") == many.pop("extras") == {}
    assert one == {"conditions": {"/a": ABSENT}, "modified": {"/a": 1000.0}, "copies": 3, "timeout_s": 7.0}
    assert many == {"if_absent": True, "copies": 3, "timeout_s": 7.0}


def test_put_if_version_requires_a_single_page(run: Run, client: FakeClient) -> None:
    tree(Path(), "site/a", "site/b")
    assert run("put", "site", "--if-version", "3.17").exit_code == 2
    assert run("put", "site/a", "--if-version", "3.17").exit_code == 0
    assert client.puts[0]["conditions"] == {"/a": make_version(3, 17)}


def test_put_stores_standard_input_under_the_given_page_name(run: Run, client: FakeClient) -> None:
    assert run("put", "-", "--to", "/dir/", stdin=b"x").exit_code == 2
    result = run("put", "-", "--to", "/now.html", stdin=b"\xff bytes")
    assert result.exit_code == 0, result.output
    assert client.pages["/now.html"][1] == b"\xff bytes"


def test_put_reports_the_stored_pages_bytes_and_copies(run: Run) -> None:
    tree(Path(), "site/a", "site/b")
    assert run("put", "site").stdout == "stored 2 files, 28 B, copies 2/2\n  /a\n  /b\n"
    assert run("put", "site/a").stdout.splitlines() == [
        "stored 1 file, 14 B, 1 replaced, copies 2/2, version 3.3", "  /a (replaced)",
    ]  # fmt: skip
    assert json.loads(run("put", "site", "--to", "/new", "--json").stdout) == {
        "pages": 2, "bytes": 28, "skipped": 0, "copies": 2, "replaced": 0,
    }  # fmt: skip


def test_partially_failed_put_reports_the_number_of_stored_pages(run: Run, client: FakeClient) -> None:
    tree(Path(), *(f"site/{number}" for number in range(9)))
    client.fails_after = 5
    result = run("put", "site", "--json")
    assert result.exit_code == 5
    assert result.stdout == ""
    assert "at least 5 of 9 files were stored" in result.stderr


def test_dry_run_sends_nothing(run: Run, client: FakeClient) -> None:
    tree(Path(), "site/a", "site/b/c")
    client.add("/x/a", b"this is site/a")
    client.add("/x/b/c")
    result = run("put", "site", "--to", "/x", "--dry-run")
    assert result.stderr.endswith("would replace 1 file: /x/b/c\n")
    assert result.stdout == "site/a → /x/a\nsite/b/c → /x/b/c\n"
    planned = json.loads(run("put", "site", "--to", "/x", "--dry-run", "--json").stdout)
    assert [page["name"] for page in planned] == ["/x/a", "/x/b/c"]
    assert not client.puts


def test_put_stores_control_characters_but_refuses_a_target_from_a_crlf_script(
    run: Run, client: FakeClient
) -> None:
    tree(Path(), "site/Icon\r", "site/a\nb/c")
    refused = run("put", "site", "--to", "/x/private\r")
    assert refused.exit_code == 2 and "Windows line ends" in refused.stderr and not client.puts
    assert run("put", "site", "--to", "/x").exit_code == 0
    assert run("ls", "/x").stdout == "/x/Icon\\r\n/x/a\\nb/c\n"
    assert "Windows line ends" in run("stat", "/x/a\r").stderr


@pytest.mark.skipif(not shutil.which("bash"), reason="needs bash")
def test_suggested_command_works_for_a_name_with_control_characters(run: Run, client: FakeClient) -> None:
    folder = "/x/it's\\\n\x1b1\x85/"
    command = run("rm", folder).stderr.split("`")[1]
    words = subprocess.check_output(["bash", "-c", f"printf '%s\\0' {command}"]).decode().split("\0")
    assert command.isprintable() and words[:4] == ["dws", "rm", "-r", folder]
