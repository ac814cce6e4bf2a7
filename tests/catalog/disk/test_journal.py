"""A journal: what is read of it, wherever a crash or an earlier round has left other bytes."""

import os
from pathlib import Path

import pytest

from dws.catalog.disk.journal import JOURNAL_BYTES, Journal, read

KEY = b"key of this file"


def test_journal_entries_are_read_in_order(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    journal = Journal(path, KEY)
    texts = [b"one", b"", b"three" * 1000]
    assert all(map(journal.append, texts))
    assert journal.number == 3
    assert list(read(path, KEY, 0)) == texts
    assert list(read(path, KEY, 1)) == []
    assert list(read(path, b"another file's", 0)) == []
    assert list(read(tmp_path / "none", KEY, 0)) == []
    journal.close()


def test_truncated_journal_entry_is_ignored(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    journal = Journal(path, KEY)
    journal.append(b"first")
    whole = path.read_bytes()
    journal.append(b"second")
    journal.close()
    content = path.read_bytes()
    begin = next(place for place in range(len(content)) if content[place] != whole[place])
    end = len(content.rstrip(b"\0"))
    for size in range(begin, end):
        for left in (content[:size], content[:size] + bytes(len(content) - size)):
            path.write_bytes(left)
            assert list(read(path, KEY, 0)) == [b"first"]


def test_entries_from_before_a_rewind_are_ignored(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    journal = Journal(path, KEY)
    for number in range(5):
        journal.append(b"old %d" % number)
    journal.rewind()
    assert list(read(path, KEY, 5)) == []
    journal.append(b"new 5")
    assert list(read(path, KEY, 5)) == [b"new 5"]
    assert list(read(path, KEY, 6)) == []
    journal.close()


def test_journal_has_a_fixed_size_and_refuses_appends_when_full(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    journal = Journal(path, KEY)
    steps = 0
    while journal.append(bytes(100_000)):
        steps += 1
        assert path.stat().st_size == JOURNAL_BYTES
    assert steps == JOURNAL_BYTES // 100_020
    assert list(read(path, KEY, 0)) == [bytes(100_000)] * steps
    journal.close()


def test_short_write_raises_and_appends_no_entry(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    journal = Journal(tmp_path / "journal", KEY)
    write = os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda file, data, offset: write(file, data[:-1], offset))
    with pytest.raises(OSError, match="No space left"):
        journal.append(b"text")
    assert journal.number == 0
    assert list(read(tmp_path / "journal", KEY, 0)) == []
    journal.close()
