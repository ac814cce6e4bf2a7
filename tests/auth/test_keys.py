"""The keys of a cluster: what is valid when, and what is refused without being told on."""

import os
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from dws.auth.keys import CLIENT_ROLES, ROLES, ClientKey, ClusterKeys
from dws.errors import ConfigError

NOW = datetime(2026, 12, 19, 12, tzinfo=UTC)
DAY = timedelta(days=1)


def test_each_role_has_a_distinct_key_and_client_keys_round_trip() -> None:
    keys = ClusterKeys.new(NOW)
    clients = [keys.client(role, NOW) for role in CLIENT_ROLES]
    assert [ClientKey.parse(f" {client.line()}\n") for client in clients] == clients
    assert {client.server for client in clients} == {keys.identity.public}
    assert sorted(keys.roles(NOW).values()) == sorted(ROLES)
    assert [keys.roles(NOW)[client.pair.public] for client in clients] == list(CLIENT_ROLES)


def test_rotation_overlaps_secrets_and_nodes_switch_halfway() -> None:
    old = ClusterKeys.new(NOW)
    new = old.rotated(NOW, DAY)
    just_before_end = NOW + DAY - timedelta(seconds=1)
    assert len(new.roles(NOW)) == len(new.roles(just_before_end)) == 2 * len(ROLES)
    assert new.roles(NOW + DAY) == {new.secrets[0].pair(role).public: role for role in ROLES}
    # A node that has the file already is known to those that have it not.
    assert new.node(NOW + DAY * 0.49) == old.node(NOW)
    assert new.node(NOW + DAY * 0.5) != old.node(NOW)
    assert new.client("read", NOW) != old.client("read", NOW)
    assert {new.client("read", NOW).server, old.client("read", NOW).server} == {old.identity.public}


def test_key_file_is_saved_with_mode_600_and_round_trips(tmp_path: Path) -> None:
    path = tmp_path / "keys"
    keys = ClusterKeys.new(NOW).rotated(NOW, DAY)
    keys.save(path)
    assert path.stat().st_mode & 0o777 == 0o600
    assert ClusterKeys.load(path) == keys
    path.write_bytes(b"\xef\xbb\xbf" + path.read_bytes().replace(b"\n", b"\r\n"))
    assert ClusterKeys.load(path) == keys


@pytest.mark.parametrize(("mode", "directory_mode"), [(0o440, 0o755), (0o640, 0o755), (0o660, 0o2770)])
def test_key_file_may_be_shared_with_a_containers_group(
    tmp_path: Path, mode: int, directory_mode: int
) -> None:
    path, keys = tmp_path / "keys", ClusterKeys.new(NOW)
    keys.save(path)
    path.chmod(mode)
    tmp_path.chmod(directory_mode)
    assert ClusterKeys.load(path) == keys


@pytest.mark.parametrize("mode", [0o660, 0o604, 0o644])
def test_a_file_that_others_may_read_is_refused(tmp_path: Path, mode: int) -> None:
    path = tmp_path / "keys"
    ClusterKeys.new(NOW).save(path)
    path.chmod(mode)
    with pytest.raises(ConfigError, match="chmod 600"):
        ClusterKeys.load(path)


def test_damaged_key_file_is_refused_without_leaking_secrets(tmp_path: Path) -> None:
    path = tmp_path / "keys"
    keys = ClusterKeys.new(NOW)
    keys.save(path)
    whole = path.read_text()
    identity = whole.split('"')[1]
    for damaged in (
        whole[:-40],
        whole.replace(identity, identity[:-8]),
        whole.replace("[[secrets]]", ""),
        "",
        identity,
    ):
        path.write_text(damaged)
        with pytest.raises(ConfigError) as refused:
            ClusterKeys.load(path)
        assert "dws keys init" in str(refused.value)
        assert identity[:8] not in str(refused.value)


def test_damaged_client_key_is_refused_without_leaking_its_secret() -> None:
    line = ClusterKeys.new(NOW).client("write", NOW).line()
    other = line[:20] + ("A" if line[20] != "A" else "B") + line[21:]
    for damaged in (
        line[:-1],
        line[:40],
        other,
        line.replace("write", "admin"),
        line[6:],
        "",
        "write-",
        "write-ä",
    ):
        with pytest.raises(ConfigError) as refused:
            ClientKey.parse(damaged)
        assert line[10:20] not in str(refused.value)


def test_no_secret_shows_in_a_repr() -> None:
    keys = ClusterKeys.new(NOW)
    shown = repr(keys) + repr(keys.client("admin", NOW))
    assert keys.identity.secret.decode() not in shown
    assert repr(keys.secrets[0].value) not in shown
    assert os.fsdecode(keys.client("admin", NOW).pair.secret) not in shown
