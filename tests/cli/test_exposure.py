"""`dws put` names hidden files and secrets, asks people, and never holds up a program."""

import io
import os
from pathlib import Path

import pytest

from dws.cli import prompts
from tests.cli.fake_client import FakeClient, Run, tree


def pem(label: str) -> str:
    return f"-----BEGIN {label}-----\n"


def test_put_stores_hidden_files_and_lists_them_in_a_warning(run: Run, client: FakeClient) -> None:
    tree(Path(".out"), ".git/HEAD", ".git/a/.b", "a/.x", ".well-known/ok", ".well-known/.y", "a.b")
    result = run("put", ".out", "--to", "/.p/")
    assert (result.exit_code, len(client.pages)) == (0, 6)
    assert result.stderr == (
        "dws: warning: including hidden files: /.p/.git/, /.p/.well-known/.y, /.p/a/.x;"
        " use dws put --no-hidden to skip them\n"
    )


def test_hidden_files_warning_truncates_a_long_list(run: Run) -> None:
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
    assert "are kept: /.env, /.git/;" in result.stderr


@pytest.mark.parametrize(
    ("name", "text", "is_secret"),
    [
        (".env", "A=1", True),
        ("api/.ENV.local", "A=1", True),
        ("prod.env", "A=1", True),
        (".env", "", False),
        (".env.example", "A=", False),
        ("id_ed25519", pem("OPENSSH PRIVATE KEY"), True),
        (".ssh/work", pem("RSA PRIVATE KEY"), True),
        ("both.pem", pem("CERTIFICATE") + pem("PRIVATE KEY"), True),
        ("ca.pem", pem("CERTIFICATE"), False),
        ("apt.key", pem("PGP PUBLIC KEY BLOCK"), False),
        ("howto.html", pem("PRIVATE KEY"), False),
    ],
)
def test_put_warns_about_files_that_look_like_secrets(
    run: Run, client: FakeClient, name: str, text: str, is_secret: bool
) -> None:
    tree(Path(), name)
    Path(name).write_text(text)
    result = run("put", ".")
    assert (result.exit_code, list(client.pages)) == (0, [f"/{name}"])
    assert ("likely secrets" in result.stderr) == is_secret


@pytest.mark.parametrize(
    ("flags", "typed", "code", "stored"),
    [
        ("", b"\n", 1, 0),
        ("", b"y\n", 0, 1),
        ("-y", b"", 0, 1),
        ("--json", b"", 0, 1),
        ("--dry-run", b"", 0, 0),
    ],
)
def test_interactive_put_prompts_before_storing_secrets(
    run: Run, client: FakeClient, monkeypatch: pytest.MonkeyPatch,
    flags: str, typed: bytes, code: int, stored: int,
) -> None:  # fmt: skip
    monkeypatch.setattr(prompts, "is_interactive", lambda: True)
    tree(Path(), ".env")
    result = run("put", ".", *flags.split(), stdin=typed)
    assert (result.exit_code, len(client.pages)) == (code, stored)
    assert ("store them anyway?" in result.stderr) == bool(typed)


@pytest.mark.parametrize("redirected", [None, "stdin", "stdout", "stderr"])
def test_session_is_not_interactive_if_any_stream_is_redirected(redirected: str | None) -> None:
    outer, inner = os.openpty()
    with open(outer, "rb"), open(inner, "rb") as terminal, pytest.MonkeyPatch.context() as patch:
        for stream in ("stdin", "stdout", "stderr"):
            patch.setattr(f"sys.{stream}", io.StringIO() if stream == redirected else terminal)
        assert prompts.is_interactive() == (redirected is None)
