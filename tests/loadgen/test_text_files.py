"""Lists, requests and traces as people and their programs save them."""

from pathlib import Path

import pytest

from loadgen.plan import PlanError
from loadgen.traces import read_names, read_trace

NAMES = "/index.html\n/docs/ä.html\n/data.json\n"
TRACE = '{"trace":1}\n{"at_s":0,"kind":"download","names":["/ä"]}\n'


def saved(text: str) -> list[bytes]:
    """The same text in each of the ways."""
    windows = text.replace("\n", "\r\n")
    return [
        text.encode(),
        text.rstrip().encode(),
        windows.encode("utf-8-sig"),
        windows.encode("utf-16"),
        b"\xfe\xff" + windows.encode("utf-16-be"),
        text.replace("\n", " \t\n\n   \n").encode(),
    ]


def test_names_file_is_parsed_equally_in_all_supported_encodings(tmp_path: Path) -> None:
    path = tmp_path / "names"
    for data in saved(NAMES):
        path.write_bytes(data)
        assert read_names(path) == NAMES.split()


def test_trace_file_is_parsed_equally_in_all_supported_encodings(tmp_path: Path) -> None:
    path = tmp_path / "trace"
    for data in saved(TRACE):
        path.write_bytes(data)
        assert [asked.names for asked in read_trace(str(path))] == [["/ä"]]


@pytest.mark.parametrize(
    ("data", "said"),
    [
        (NAMES.encode("latin-1"), "names, line 2: this is not UTF-8 text; save"),
        (NAMES.encode("utf-16-le"), "names, line 1: this is not UTF-8 text; save"),
    ],
    ids=["code page", "no mark"],
)
def test_file_with_an_ambiguous_encoding_is_refused_with_the_cause(
    tmp_path: Path, data: bytes, said: str
) -> None:
    path = tmp_path / "names"
    path.write_bytes(data)
    with pytest.raises(PlanError, match=said):
        read_names(path)
