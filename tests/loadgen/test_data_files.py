"""Rows as people save them, and values that stay values wherever they are filled in."""

import json
from pathlib import Path
from urllib.parse import parse_qs, unquote

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from loadgen.data_files import read_rows
from loadgen.plan import PlanError
from loadgen.templates import URL, Template, media_type_of


@pytest.mark.parametrize(
    "saved",
    [
        'user_id,name\n1.50,"Zoë, B"\n007,x'.encode(),
        "sep=;\r\nUsers\r\n\r\n Name ;User ID;\r\nZoë, B; 1.50;\r\n;;\r\nx;007;\r\n".encode("utf-8-sig"),
        "user_id\tname\r1.50\tZoë, B\r007\tx\r".encode("utf-16"),
        '# ids\n{"user_id": 1.50, "name": "Zoë, B"}\n\n{"name": "x", "user_id": "007", "more": 1}\n'.encode(),
        '[\n{"user_id": 1.50,\n"name": "Zoë, B"}, {"user_id": "007", "name": "x"}]'.encode(),
    ],
)
def test_data_rows_are_parsed_equally_from_all_formats_and_encodings(tmp_path: Path, saved: bytes) -> None:
    (tmp_path / "rows").write_bytes(saved)
    rows = read_rows(tmp_path / "rows", ["user_id", "name"])
    assert rows == [{"user_id": "1.50", "name": '"Zoë, B"'}, {"user_id": '"007"', "name": '"x"'}]


@pytest.mark.parametrize(
    ("saved", "said"),
    [
        ("a,b\n", "no rows"),
        ("a,c\n1,2", "no column for {b}"),
        ("a,b,b\n1,2,3", "2 values for {b}"),
        ("a,b\n1,2\n1", "line 3: the header has 2 cells but this row has 1"),
        ("a,b\n1,2,5", "this row has 3"),
        ('a,b\n1,"2\n3,4', "line 2 is not valid CSV"),
        (r'{"a": 1, "b": "\ud83d x"}', "line 1"),
        ('{"a": 1}', "line 1 has no values for {b}"),
        ('{"a": 1, "b": 2}\n{"a"', "line 2"),
    ],
)
def test_ambiguous_or_malformed_data_file_is_refused(tmp_path: Path, saved: str, said: str) -> None:
    (tmp_path / "rows").write_text(saved)
    with pytest.raises(PlanError, match=said):
        read_rows(tmp_path / "rows", ["a", "b"])


@given(st.text(min_size=1))
@example('a/b?c&d=e+f%20 "g"\\\r\n{n}é')
def test_template_value_round_trips_in_paths_forms_and_json(value: str) -> None:
    def filled(text: str) -> str:
        return (
            Template(text, media_type_of(text.encode()) or URL)
            .fill({"v": json.dumps(value), "n": "2"})
            .decode()
        )

    assert [unquote(part) for part in filled("/{v}/{{n}}").split("/")] == ["", value, "2"]
    assert parse_qs(filled("a={v}&b={n}")) == {"a": [value], "b": ["2"]}
    sent = json.loads(filled(r'{"a": "\"{v}", "b": {v}, "c": "{n}", "d": {n}}'))
    assert sent == {"a": f'"{value}', "b": value, "c": "2", "d": 2}


@pytest.mark.parametrize(
    ("cell", "as_json"),
    [("False", "false"), ("TRUE", "true"), ("1e-05", "1e-05"), ("1.5E+20", "1.5E+20"), ("12e45", '"12e45"')],
)
def test_cells_from_pandas_are_json_values_and_stay_as_written_elsewhere(tmp_path, cell, as_json) -> None:
    (tmp_path / "rows").write_text(f"id,value\n1,{cell}\n", "utf-8")
    [row] = read_rows(tmp_path / "rows", ["value"])
    assert Template('[{value}, "{value}"]', "application/json").fill(row).decode() == f'[{as_json}, "{cell}"]'
    assert unquote(Template("/{value}", URL).fill(row)) == f"/{cell}"
