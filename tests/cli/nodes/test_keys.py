"""`dws keys`, and where a command's key comes from."""

from datetime import UTC, datetime
from pathlib import Path

import pytest

from dws.auth.keys import ClientKey, ClusterKeys
from tests.cli.fake_client import FakeClient, Run


def line(role: str) -> str:
    return ClusterKeys.load(Path("keys")).client(role, datetime.now(UTC)).line()


def test_keys_are_made_shown_and_rotated(run: Run) -> None:
    made = run("keys", "init", "keys")
    assert made.exit_code == 0 and 'keys = "' in made.stderr, made.stderr
    assert Path("keys").stat().st_mode & 0o777 == 0o600
    first = run("keys", "show", "write", "--keys", "keys").stdout
    assert ClientKey.parse(first).role == "write"
    assert run("keys", "rotate", "--for", "2h", "--keys", "keys").exit_code == 0
    second = run("--keys", "keys", "keys", "show", "write").stdout
    assert ClientKey.parse(second).server == ClientKey.parse(first).server
    assert ClientKey.parse(second).pair != ClientKey.parse(first).pair


def test_keys_of_a_cluster_are_not_overwritten(run: Run) -> None:
    assert run("keys", "init", "keys").exit_code == 0
    before = Path("keys").read_text()
    again = run("keys", "init", "keys")
    assert again.exit_code == 2 and "dws keys rotate" in again.stderr
    assert Path("keys").read_text() == before


def test_keys_commands_without_a_key_file_suggest_dws_keys(run: Run) -> None:
    for command in (("init",), ("show", "read"), ("rotate",)):
        result = run("keys", *command)
        assert result.exit_code == 2 and "DWS_KEYS" in result.stderr


def key_of(client: FakeClient) -> ClientKey | None:
    key: ClientKey | None = client.connected[-1][1].get("key")
    return key


def test_key_precedence_is_flag_then_environment_then_config_file(
    run: Run, client: FakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    run("ls")
    assert key_of(client) is None
    run("keys", "init", "keys")
    Path("my.key").write_text(line("read") + "\n")
    Path("my.key").chmod(0o600)
    Path("dws.toml").write_text('keys = "keys"\n')
    run("ls")
    assert key_of(client) == ClientKey.parse(line("admin")), "whoever may read the nodes' file may do all"
    monkeypatch.setenv("DWS_KEY", line("write"))
    run("ls")
    assert key_of(client) == ClientKey.parse(line("write"))
    run("ls", "--key", "my.key")
    assert key_of(client) == ClientKey.parse(line("read"))
    run("ls", "--keys", "keys")
    assert key_of(client) == ClientKey.parse(line("admin"))


@pytest.mark.parametrize("where", ["variable", "dws.toml", "file"])
def test_malformed_key_is_refused_without_being_printed(
    run: Run, monkeypatch: pytest.MonkeyPatch, where: str
) -> None:
    run("keys", "init", "keys")
    damaged = line("read")[:-7]
    flags = []
    if where == "variable":
        monkeypatch.setenv("DWS_KEY", damaged)
    elif where == "dws.toml":
        Path("dws.toml").write_text(f'key = "{damaged}"\n')
    else:
        Path("my.key").write_text(damaged)
        Path("my.key").chmod(0o600)
        flags = ["--key", "my.key"]
    result = run("ls", *flags)
    assert result.exit_code == 2 and "truncated or mistyped" in result.stderr, result.stderr
    assert damaged[10:20] not in result.stderr


def test_a_key_that_others_may_read_is_refused(run: Run) -> None:
    run("keys", "init", "keys")
    Path("my.key").write_text(line("read"))
    Path("my.key").chmod(0o644)
    result = run("ls", "--key", "my.key")
    assert result.exit_code == 2 and "chmod 600" in result.stderr
