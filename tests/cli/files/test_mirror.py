"""`dws put --delete`: what goes, what stays, and what is never done unasked."""

import json
from pathlib import Path
from typing import Any

import pytest

from dws import errors
from tests.cli.fake_client import FakeClient, Run, on_a_terminal, tree

MIRROR = ("put", "site", "--to", "/x", "--delete")


@pytest.fixture(autouse=True)
def was_put(client: FakeClient, run: Run) -> None:
    """A site with the pages that an earlier put has left, among others."""
    tree(Path(), "site/same", "site/changed", "site/new", "site/drafts/a")
    client.add("/x/same", b"this is site/same")
    for name in ("/x/changed", "/x/old", "/x/deep/old", "/x/drafts/gone", "/x", "/xy", "/other"):
        client.add(name)


def test_put_delete_makes_the_prefix_match_the_directory(run: Run, client: FakeClient) -> None:
    result = run(*MIRROR, "--yes")
    assert result.exit_code == 0, result.output
    assert result.stdout.startswith("stored 4 files, 74 B, 2 replaced, copies 2/2; removed 3 files\n")
    assert result.stdout.endswith("  removed: /x/deep/old, /x/drafts/gone, /x/old\n")
    below = ["/x/changed", "/x/drafts/a", "/x/new", "/x/same"]
    assert sorted(client.pages) == sorted([*below, "/x", "/xy", "/other"])
    again = run(*MIRROR, "--yes", "--json")
    assert json.loads(again.stdout) == {
        "pages": 4, "bytes": 74, "skipped": 0, "copies": 2, "removed": 0, "replaced": 4,
    }  # fmt: skip


def test_excluded_paths_are_neither_stored_nor_removed(run: Run, client: FakeClient) -> None:
    assert run(*MIRROR, "--yes", "--exclude", "drafts/", "--exclude", "/old").exit_code == 0
    assert [name for name in sorted(client.pages) if name.startswith("/x/")] == [
        "/x/changed", "/x/drafts/gone", "/x/new", "/x/old", "/x/same",
    ]  # fmt: skip


def test_a_dry_run_lists_what_would_be_stored_left_and_removed(run: Run, client: FakeClient) -> None:
    result = run(*MIRROR, "--dry-run", "--exclude", "drafts")
    assert result.stdout.splitlines() == [
        "store   site/changed → /x/changed",
        "store   site/new → /x/new",
        "leave   site/same → /x/same",
        "leave   /x/drafts/gone",
        "remove  /x/deep/old",
        "remove  /x/old",
    ]
    assert result.stderr.splitlines() == [
        "would store 2 files, leave 2 files, remove 2 files", "would replace 1 file: /x/changed",
    ]  # fmt: skip
    told = json.loads(run(*MIRROR, "--dry-run", "--json").stdout)
    assert {"action": "leave", "name": "/x/same", "path": "site/same", "size": 17} in told
    assert {"action": "remove", "name": "/x/old", "path": None, "size": 1} in told
    assert not client.puts


def test_put_delete_requires_confirmation_before_any_change(
    run: Run, client: FakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert "pass --yes" in run(*MIRROR).stderr  # there is nobody to ask
    on_a_terminal(monkeypatch)
    result = run(*MIRROR, stdin=b"n\n")
    assert result.exit_code == 1
    assert "store 4 files, and remove 3 files below /x/?" in result.stderr
    assert "/x/old" in client.pages
    assert not client.puts
    assert run(*MIRROR, stdin=b"y\n").exit_code == 0
    assert "/x/old" not in client.pages
    assert run(*MIRROR).exit_code == 0  # nothing to remove, nothing to ask


def test_a_directory_without_files_removes_nothing(run: Run, client: FakeClient) -> None:
    Path("empty/er").mkdir(parents=True)
    before = list(client.pages)
    result = run("put", "empty", "--to", "/x", "--delete", "--yes")
    assert result.exit_code == 1
    assert "dws rm -r /x/" in result.stderr
    assert run(*MIRROR, "--yes", "--exclude", "*").exit_code == 0  # which excludes all pages, too
    assert list(client.pages) == before
    assert run("put", "empty", "--to", "/new", "--delete", "--yes").exit_code == 0


@pytest.mark.parametrize(
    "arguments",
    [
        ("nowhere", "--to", "/x"),
        ("site/same", "--to", "/x"),
        ("site", "site/drafts", "--to", "/x"),
        ("-", "--to", "/x"),
        ("site",),
        ("site", "--to", "/x", "--if-absent"),
        ("site/", "--to", "/x", "--if-version", "1.1"),
    ],
)
def test_put_delete_rejects_unsafe_argument_combinations(
    run: Run, client: FakeClient, arguments: tuple[str, ...]
) -> None:
    before = list(client.pages)
    assert run("put", *arguments, "--delete", "--yes").exit_code == 2
    assert list(client.pages) == before


def test_put_delete_does_not_remove_concurrently_replaced_pages(
    run: Run, client: FakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: dict[str, Any] = {}

    def remove(names: list[str], **options: Any) -> None:
        asked.update(options)
        raise errors.Conflict("the visible version is not the expected one: /x/old")

    monkeypatch.setattr(client, "remove", remove)
    versions = {name: client.pages[name][0].version for name in ("/x/deep/old", "/x/drafts/gone", "/x/old")}
    result = run(*MIRROR, "--yes")
    assert asked["conditions"] == versions
    assert result.exit_code == 5
    assert "run the same command again to continue" in result.stderr


@pytest.mark.parametrize(
    ("old", "new", "is_removed_first"),
    [
        ("X-Old: 1", "X-New: 1", False),
        ("X-Old: 1", "Basic-Auth: ann:1", False),
        ("Basic-Auth: ann:1 bob:2", "Basic-Auth: ann:1", False),
        ("Basic-Auth: ann:1", "Basic-Auth: unusable", False),
        ("Basic-Auth: ann:1", "Basic-Auth: bob:2", True),
        ("Basic-Auth: unusable", "Basic-Auth: ann:1", True),
        ("Basic-Auth: ann:1", "X-New: 1", True),
    ],
)
def test_removal_precedes_the_headers_file_only_if_pages_lose_protection(
    run: Run, client: FakeClient, old: str, new: str, is_removed_first: bool
) -> None:
    client.add("/x/_headers", f"/*\n  {old}\n".encode())
    Path("site/_headers").write_text(f"/*\n  {new}\n")
    client.fails_after = 1
    assert run(*MIRROR, "--yes", *["--allow-public"] * is_removed_first).exit_code == 5
    assert ("/x/old" not in client.pages) == is_removed_first


def test_an_unreadable_headers_file_can_be_replaced(run: Run, client: FakeClient) -> None:
    client.add("/x/_headers")
    client.raises = errors.IntegrityError("wrong digest")
    Path("site/_headers").write_text("/*\n  X-New: 1\n")
    assert (run(*MIRROR, "--yes").exit_code, client.puts) == (8, [])
    result = run(*MIRROR, "--yes", "--allow-public")
    assert result.exit_code == 0, result.output
    assert "/x/_headers" in client.puts[0]["pages"]
