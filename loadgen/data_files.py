"""Rows of values for requests, from CSV as spreadsheets save it, JSON lines or a JSON array.

What lives here: which of these a file is, where its header stands, and its rows. Values are taken as they are
written: no date or number is converted. What must not: encodings (text_files), escaping (templates).
"""

import csv
import io
import json
import re
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Final

import msgspec

from loadgen.plan import PlanError
from loadgen.templates import BOOLEANS, Row
from loadgen.text_files import LINES_MAX, read_text

_DELIMITERS: Final = ",;\t|"
#: A title and notes may stand above the header.
_HEADER_WITHIN_LINES: Final = 20
#: A cell that JSON takes without quotes. 007 is none: it stays a string.
#: An exponent needs its sign, as pandas and spreadsheets write it, so an id such as 12e45 stays a string.
_LITERAL: Final = re.compile(r"-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][-+][0-9]+)?|true|false|null")
_JSON: Final = re.compile(r"\s*(?:\{|\[\s*[{\]])")
_COMMENT: Final = re.compile(r"^[ \t]*(?:#|//|```).*", re.M)
_Object = dict[str, msgspec.Raw]


def read_rows(path: Path, names: Sequence[str]) -> list[Row]:
    """The values of these names, row by row. PlanError, which shows no value, where one is missing."""
    text = read_text(path)
    bare = _COMMENT.sub("", text)  # not of CSV, whose cells may begin so
    read = _json_rows(path, bare, names) if _JSON.match(bare) else _csv_rows(path, text, names)
    rows = list(islice(read, LINES_MAX + 1)) if text.strip() else []
    if not rows:
        raise PlanError(f"{path} contains no rows")
    if len(rows) > LINES_MAX:
        raise PlanError(f"{path} contains too many rows (limit: {LINES_MAX:,})")
    return rows


def _key(name: str) -> str:
    """`User ID` is `user_id`."""
    return re.sub(r"[\s_-]", "", name).casefold()


def _position(name: str, among: list[str], where: str) -> int:
    if among.count(name) == 1:
        return among.index(name)
    found = [index for index, one in enumerate(among) if _key(one) == _key(name)]
    if len(found) != 1:
        raise PlanError(f"{where} has {len(found) or 'no'} values for {{{name}}}")
    return found[0]


def _json_rows(path: Path, text: str, names: Sequence[str]) -> Iterator[Row]:
    for where, fields in _objects(path, text):
        keys = list(fields)
        yield {name: bytes(fields[keys[_position(name, keys, where)]]).decode() for name in names}


def _objects(path: Path, text: str) -> Iterator[tuple[str, _Object]]:
    """Each, and where it stands."""
    where = str(path)
    try:
        if text.lstrip().startswith("["):
            for number, fields in enumerate(msgspec.json.decode(text, type=list[_Object]), 1):
                yield f"{path}, object {number}", fields
            return
        for number, line in enumerate(text.split("\n"), 1):
            where = f"{path}, line {number}"
            if line.strip():
                yield where, msgspec.json.decode(line, type=_Object)
    except msgspec.DecodeError as error:
        raise PlanError(
            f"{where}: {error}; expected one JSON object per line, or an array of objects"
        ) from None


def _csv_rows(path: Path, text: str, names: Sequence[str]) -> Iterator[Row]:
    lines = io.StringIO(text).readlines()
    above = read = 0
    try:
        above, delimiter, header = _header(path, lines, names)
        columns = {name: _position(name, header, f"{path}, line {above}") for name in names}
        reader = csv.reader(lines[above:], delimiter=delimiter, skipinitialspace=True, strict=True)
        for record in reader:
            where, read = f"{path}, line {above + read + 1}", reader.line_num
            cells = [cell.strip() for cell in record]
            if not any(cells) or cells == header:
                continue
            if len(cells) <= max(columns.values()) or any(cells[len(header) :]):
                raise PlanError(
                    f"{where}: the header has {len(header)} cells but this row has {len(cells)}; put cells "
                    f"that contain the delimiter {delimiter!r} in quotes"
                )
            yield {name: _value(cells[column]) for name, column in columns.items()}
    except csv.Error as error:
        raise PlanError(
            f"{path}, line {above + read + 1} is not valid CSV: {error}; check its quotes"
        ) from None


def _header(path: Path, lines: Sequence[str], names: Sequence[str]) -> tuple[int, str, list[str]]:
    """The first line that has all names: its number, its delimiter and its cells."""
    fewest = list(names)
    for number, line in enumerate(lines[:_HEADER_WITHIN_LINES], 1):
        for delimiter in _DELIMITERS:
            cells = next(csv.reader([line], delimiter=delimiter, skipinitialspace=True))
            missing = [name for name in names if _key(name) not in map(_key, cells)]
            if not missing:
                return number, delimiter, [cell.strip() for cell in cells]
            fewest = min(fewest, missing, key=len)
    raise PlanError(f"{path} has no column for {{{fewest[0]}}}; the first line must contain the column names")


def _value(cell: str) -> str:
    return cell if _LITERAL.fullmatch(cell) or cell in BOOLEANS else json.dumps(cell, ensure_ascii=False)
