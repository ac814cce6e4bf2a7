"""Recovery keys as people save and type them."""

import pytest

from dws.backup.encrypted.keys import RecoveryKey
from dws.cli.backups.options import recovery_key
from dws.errors import ConfigError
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
