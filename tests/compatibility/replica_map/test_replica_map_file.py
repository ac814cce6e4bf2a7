"""The file of the saved replica map: appending, rewriting, and what a crash or a damaged disk leaves."""

from dws.compatibility.replica_map.entries import MapWrite
from dws.compatibility.replica_map.replica_map_file import MAP_NAME, ReplicaMapFile

ENTRIES = [b"first", b"second", b"third"]


def written(directory):
    file = ReplicaMapFile(directory)
    for entry in ENTRIES:
        file.write(MapWrite(entry))
    return file


def read(directory):
    return list(ReplicaMapFile(directory).read())


def test_a_file_that_is_cut_or_damaged_at_any_byte_yields_the_entries_before_it(tmp_path):
    written(tmp_path)
    path = tmp_path / MAP_NAME
    whole = path.read_bytes()
    ends = [whole.index(entry) + len(entry) for entry in ENTRIES]
    for at in range(len(whole)):
        for content in (whole[:at], whole[:at] + bytes([whole[at] ^ 0xFF]) + whole[at + 1 :]):
            path.write_bytes(content)
            assert read(tmp_path) == [entry for entry, end in zip(ENTRIES, ends, strict=True) if end <= at]


def test_appending_continues_after_the_last_intact_entry(tmp_path):
    written(tmp_path)
    path = tmp_path / MAP_NAME
    path.write_bytes(path.read_bytes()[:-1])
    file = ReplicaMapFile(tmp_path)
    assert list(file.read()) == ENTRIES[:2]
    file.write(MapWrite(b"fourth"))
    assert read(tmp_path) == [*ENTRIES[:2], b"fourth"]


def test_an_unfinished_rewrite_is_discarded(tmp_path):
    written(tmp_path).write(MapWrite(b"change", [b"snapshot", b"change"], begins=True))
    assert read(tmp_path) == [*ENTRIES, b"change"]
    assert [path.name for path in tmp_path.iterdir()] == [MAP_NAME]


def test_a_finished_rewrite_replaces_the_file(tmp_path):
    file = written(tmp_path)
    file.write(MapWrite(rewritten=[b"abandoned"], begins=True))
    file.write(MapWrite(rewritten=[b"snapshot"], begins=True))
    file.write(MapWrite(rewritten=[b"end"], ends=True))
    file.write(MapWrite(b"change"))
    assert read(tmp_path) == [b"snapshot", b"end", b"change"]
