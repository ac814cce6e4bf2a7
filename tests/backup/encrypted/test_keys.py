"""Recovery keys as people save and type them."""

import os

import pytest

from dws.backup.encrypted.keys import RecoveryKey
from dws.cli.backups.options import recovery_key
from dws.errors import ConfigError, IntegrityError
from tests.backup.memory_store import KEY


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_key_file_is_read_in_any_usual_form(tmp_path, encoding):
    key = KEY.text
    for text in (f"{key}\r\n", key.lower(), f' "{key}" ', f"# from the safe\r{key[:40]}\n {key[40:]}"):
        (tmp_path / "key").write_bytes(text.encode(encoding))
        assert recovery_key(tmp_path / "key") == KEY


def test_an_invalid_key_is_refused_without_being_shown():
    for text, cause in ((KEY.text[:-2], "truncated"), (KEY.text[1:], "starts with"), ("", "starts with")):
        with pytest.raises(ConfigError, match=cause) as raised:
            RecoveryKey.parse(text)
        assert KEY.text[20:40] not in f"{raised.value} {KEY!r}"


@pytest.mark.parametrize("size_bytes", [0, 1, 65_535, 65_536, 65_537, 131_072, 400_000])
def test_recovery_key_decrypts_what_the_age_library_encrypted(size_bytes):
    key, content = RecoveryKey.generate(), os.urandom(size_bytes)
    assert key.decrypt(key.write_key().encrypt(content)) == content


def test_an_altered_truncated_or_foreign_age_file_is_refused():
    small, large = (KEY.write_key().encrypt(bytes(size_bytes)) for size_bytes in (5, 2 * 65_536))
    head, first, second = large[: -2 * 65_552], large[-2 * 65_552 : -65_552], large[-65_552:]
    damaged = [head, head + first, head + second + first, large + b"\0"]
    damaged += [small[:end] for end in range(len(small))]
    damaged += [small[:at] + bytes([small[at] ^ 1]) + small[at + 1 :] for at in range(len(small))]
    for encrypted in [*damaged, RecoveryKey.generate().write_key().encrypt(b"text")]:
        with pytest.raises(IntegrityError, match="truncated or altered"):
            KEY.decrypt(encrypted)
