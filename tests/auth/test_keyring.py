"""A node's keys: who may connect where and send what, as its file changes and time passes."""

import logging
import os
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from dws.auth.keyring import ALL, NODES, Keyring
from dws.auth.keys import ClusterKeys
from dws.errors import ConfigError
from dws.primitives.key_refusals import MISDATED
from dws.protocol.messages import Drain, Error, Fetch, Status, Sums, Unstage
from dws.protocol.roles import CLIENT_ROLES, NODE

NOW = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)
DAY = timedelta(days=1)
HERE = "192.0.2.7"


class Clock:
    """Both clocks that a keyring looks at."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = NOW
        monkeypatch.setattr(time, "monotonic", lambda: (self.now - NOW).total_seconds() + 100)

    def __call__(self) -> datetime:
        return self.now


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    return Clock(monkeypatch)


@pytest.fixture
def keys(tmp_path: Path) -> ClusterKeys:
    made = ClusterKeys.new(NOW)
    made.save(tmp_path / "keys")
    return made


@pytest.fixture
def keyring(tmp_path: Path, keys: ClusterKeys, clock: Clock) -> Keyring:
    return Keyring(tmp_path / "keys", clock)


def user(keyring: Keyring, keys: ClusterKeys, role: str, port: str = ALL) -> str:
    """Empty if it may not connect."""
    return keyring.admit(port, keys.secrets[0].pair(role).public, HERE)


def says(keyring: Keyring, who: str, message: object) -> str:
    refused = keyring.refusal(who, message)
    assert refused is None or isinstance(refused, Error)
    return refused.text if refused else ""


def test_ports_of_nodes_are_closed_to_clients(keyring: Keyring, keys: ClusterKeys) -> None:
    assert [role for role in CLIENT_ROLES if user(keyring, keys, role, NODES)] == []
    assert user(keyring, keys, NODE, NODES) == user(keyring, keys, NODE) == NODE
    assert all(user(keyring, keys, role) for role in CLIENT_ROLES)


def test_keys_of_another_cluster_are_rejected(keyring: Keyring) -> None:
    other = ClusterKeys.new(NOW)
    assert not any(user(keyring, other, role) for role in (*CLIENT_ROLES, NODE))


def test_forbidden_request_is_refused_with_the_required_role(keyring: Keyring, keys: ClusterKeys) -> None:
    reader, writer = user(keyring, keys, "read"), user(keyring, keys, "write")
    assert not says(keyring, reader, Status())
    assert not says(keyring, writer, Fetch([]))
    assert says(keyring, reader, Unstage(bytes(16))) == (
        "permission denied: this request requires the write role, but your key is for read"
    )
    assert "the admin role, but your key is for write" in says(keyring, writer, Drain("web-1"))
    assert not says(keyring, NODE, Sums(1))


def test_client_key_expires_on_open_connections(
    tmp_path: Path, keyring: Keyring, keys: ClusterKeys, clock: Clock
) -> None:
    old = user(keyring, keys, "read")
    rotated = keys.rotated(NOW, DAY)
    rotated.save(tmp_path / "keys")
    clock.now += timedelta(seconds=2)
    new = user(keyring, rotated, "read")
    assert new and new != old
    assert not says(keyring, old, Status()) and not says(keyring, new, Status())
    clock.now = NOW + DAY
    keyring.refresh()
    assert "has expired" in says(keyring, old, Status())
    assert not says(keyring, new, Status())
    assert not user(keyring, keys, "read")
    assert not says(keyring, NODE, Status()), "who is connected as a node stays one"


def test_new_key_is_accepted_right_after_a_rotation(tmp_path, keyring, keys) -> None:
    keyring.refresh()
    rotated = keys.rotated(NOW, DAY)
    rotated.save(tmp_path / "keys")
    assert not says(keyring, user(keyring, rotated, "read"), Status())


def test_invalid_key_file_is_logged_once_and_loaded_keys_stay_valid(
    tmp_path: Path, keyring: Keyring, keys: ClusterKeys, clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "keys"
    for number, (spoil, told) in enumerate(
        (
            (lambda: path.write_text("identity ="), "is not a complete key file"),
            (lambda: path.chmod(0o644), "chmod 600"),
            (path.unlink, "No such file"),
            (lambda: ClusterKeys.new(NOW).save(path), "another cluster"),
        )
    ):
        caplog.clear()
        spoil()
        if path.exists():
            os.utime(path, (number, number))
        for _ in range(3):
            clock.now += timedelta(seconds=2)
            assert user(keyring, keys, "read")
        found = [record for record in caplog.records if record.levelno == logging.ERROR]
        assert len(found) == 1 and told in found[0].getMessage()


def test_missing_key_file_raises_config_error(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="No such file"):
        Keyring(tmp_path / "keys")


def test_refusals_are_counted_by_reason_and_address(
    tmp_path: Path, keyring: Keyring, keys: ClusterKeys, clock: Clock
) -> None:
    keys.rotated(NOW, DAY).save(tmp_path / "keys")
    clock.now = NOW + DAY
    for owner, role in ((keys, NODE), (keys, NODE), (keys, "read"), (ClusterKeys.new(NOW), NODE)):
        assert not user(keyring, owner, role)
    assert dict(keyring.refusals) == {
        f"expired node key from {HERE}": 2,
        f"expired client key from {HERE}": 1,
        f"unknown key from {HERE}": 1,
    }


@pytest.mark.parametrize("overlap", [0 * DAY, DAY, 366 * DAY])
def test_misdated_rotation_is_reported_until_the_next_one(
    tmp_path: Path, keys: ClusterKeys, clock: Clock, overlap: timedelta
) -> None:
    keyring = Keyring(tmp_path / "keys", clock)
    for days_ahead in (0, 2000, 0):
        keyring.replace(keyring.keys.rotated(NOW + days_ahead * DAY, overlap))
        keyring.refresh()
        assert keyring.rotation_counters == {MISDATED: bool(days_ahead)}
    assert len(keyring.keys.valid(NOW + overlap)) == 1
