"""`dws put` keeps hidden files and secrets from visitors, and stores everything in a private folder."""

import io
import json
import os
from pathlib import Path

import pytest

from dws.access.hidden_files import naming
from dws.cli import prompts
from dws.tenancy.config import ClusterConfig
from tests.cli.fake_client import FakeClient, Run, tree

KEY = "-----BEGIN PRIVATE KEY-----\n"


def test_put_leaves_out_hidden_files_that_visitors_could_read(run: Run, client: FakeClient) -> None:
    tree(Path(".out"), ".git/HEAD", ".git/a/.b", "a/.x", ".well-known/ok", ".well-known/.y", "a.b")
    Path(".out/.venv").symlink_to("nowhere")
    result = run("put", ".out", "--to", "/p/")
    assert (result.exit_code, sorted(client.pages)) == (0, ["/p/.well-known/ok", "/p/a.b"])
    assert result.stderr == (
        "dws: left out hidden files: /p/.git/, /p/.venv, /p/.well-known/.y, /p/a/.x;"
        " to publish them, use --include-hidden (in Python, include_hidden=True)\n"
    )


@pytest.mark.parametrize(
    "arguments", [".x --include-hidden", ". --include-hidden", ". --exclude !.x", ". --allow-secret .x"]
)
def test_hidden_file_is_stored_on_request(run: Run, client: FakeClient, arguments: str) -> None:
    tree(Path(), ".x")
    assert (run("put", *arguments.split()).stderr, list(client.pages)) == ("", ["/.x"])
    assert client.puts[-1]["extras"] == {"/.x": naming("/.x")}


@pytest.mark.parametrize("arguments", ["a.env", "- --to /a.env"])
def test_put_says_how_to_publish_a_file_that_is_withheld(run: Run, client: FakeClient, arguments) -> None:
    tree(Path(), "a.env")
    stderr = run("put", *arguments.split()).stderr
    assert "visitors do not get hidden files: /a.env; to publish them, use --include-hidden" in stderr
    assert (list(client.pages), client.puts[-1]["extras"]) == (["/a.env"], {})


def test_only_the_private_part_of_a_target_takes_every_file(run: Run, client: FakeClient) -> None:
    client.internal.config = lambda: ClusterConfig((), ["/home/"])
    tree(Path(), "home/.git/HEAD", "home/.env", "home/id_rsa", "home/_headers.txt", "www/.env")
    Path("home/id_rsa").write_text(KEY)
    Path("home/_headers.txt").write_text("/*\n  Basic-Auth: ann:sesame\n")
    assert (run("put", "home", "--to", "/home").stderr, len(client.pages)) == ("", 4)
    assert (run("put", ".").exit_code, len(client.pages)) == (0, 4)


def test_mirror_removes_hidden_files_that_were_published_earlier(run: Run, client: FakeClient) -> None:
    tree(Path(), "a", ".env")
    client.add("/.env")
    assert (run("put", ".", "--to", "/", "--delete", "--yes").exit_code, list(client.pages)) == (0, ["/a"])


def test_list_of_hidden_files_truncates_a_long_list(run: Run) -> None:
    tree(Path(), *(f".{letter}" for letter in "abcdefghijkl"))
    assert "/.j and 2 more;" in run("put", ".").stderr


def test_no_hidden_option_skips_hidden_files_except_well_known(run: Run, client: FakeClient) -> None:
    kept = [".well-known/ok", "a/.well-known/b/ok", "a/b.c"]
    tree(Path(".out"), *kept, ".env", ".x", "a/.git/HEAD", ".well-known/.git/HEAD", ".git/.well-known/a")
    assert run("put", ".out", "--no-hidden").stderr == ""
    assert sorted(client.pages) == [f"/{name}" for name in kept]
    run("put", ".out", "--no-hidden", "--exclude", "!.x")
    assert "/.x" in client.pages


def test_delete_with_no_hidden_keeps_and_reports_hidden_pages(run: Run, client: FakeClient) -> None:
    tree(Path(), "a", ".env")
    for name in ("/.env", "/.git/HEAD", "/.well-known/old"):
        client.add(name)
    result = run("put", ".", "--to", "/", "--no-hidden", "--delete", "--yes")
    assert sorted(client.pages) == ["/.env", "/.git/HEAD", "/a"]
    assert "excluded, but still stored: /.env, /.git/HEAD" in result.stdout


@pytest.mark.parametrize(
    ("flags", "typed", "code"),
    [
        ("", b"\n", 8),
        ("", b"y\n", 0),
        ("-y", b"", 8),
        ("--json", b"", 8),
        ("--dry-run", b"", 8),
        ("-y --allow-public", b"", 8),
        ("--allow-secret keys/a.txt", b"", 0),
        ("--allow-secret site/keys/a.txt", b"", 0),
        ("--allow-secret /www/keys/a.txt", b"", 0),
    ],
)
def test_secret_is_stored_only_if_it_is_named_or_confirmed(
    run: Run, client: FakeClient, monkeypatch: pytest.MonkeyPatch, flags: str, typed: bytes, code: int
) -> None:
    monkeypatch.setattr(prompts, "is_interactive", lambda: True)
    tree(Path("site"), "index.html", "keys/a.txt")
    Path("site/keys/a.txt").write_text(KEY)
    result = run("put", "site", "--to", "/www", *flags.split(), stdin=typed)
    assert (result.exit_code, len(client.pages)) == (code, 0 if code else 2)
    assert ("continue anyway?" in result.stderr) == bool(typed)


@pytest.mark.parametrize("words", ["--json put a.txt", "put a.txt --json"])
def test_refusal_prints_its_reason_as_json(run: Run, words: str) -> None:
    Path("a.txt").write_text(KEY)
    result = run(*words.split(), "--to", "/www/")
    refusal = json.loads(result.stdout)
    assert (result.exit_code, refusal["reason"], refusal["option"]) == (8, "secret", "allow_secret")
    assert result.stderr == f"dws: error: {refusal['error']}\n"


def test_standard_input_is_reviewed_and_then_stored_whole(run: Run, client: FakeClient) -> None:
    dump = b"-- MySQL dump\n" + bytes(range(256)) * 5000
    result = run("put", "-", "--to", "/db.sql", stdin=dump)
    assert (result.exit_code, client.pages) == (8, {}) and "--allow-secret /db.sql" in result.stderr
    assert run("put", "-", "--to", "/db.sql", "--allow-secret", "/db.sql", stdin=dump).exit_code == 0
    assert client.pages["/db.sql"][1] == dump


@pytest.mark.parametrize("redirected", [None, "stdin", "stdout", "stderr"])
def test_session_is_not_interactive_if_any_stream_is_redirected(redirected: str | None) -> None:
    outer, inner = os.openpty()
    with open(outer, "rb"), open(inner, "rb") as terminal, pytest.MonkeyPatch.context() as patch:
        for stream in ("stdin", "stdout", "stderr"):
            patch.setattr(f"sys.{stream}", io.StringIO() if stream == redirected else terminal)
        assert prompts.is_interactive() == (redirected is None)
