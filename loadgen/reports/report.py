"""A report: what was measured, what is concluded from it, as JSON.

What lives here: the report as a whole and its JSON, for `merge`, `compare` and other people's programs.
What must not: the parts' shapes (record, analysis), text and HTML (text, html_report), files.
"""

from typing import Final

import msgspec
from msgspec import Struct

from loadgen.reports.analysis import Summary, summarise
from loadgen.reports.record import RunRecord

SCHEMA: Final = 2
#: Schema 1 is schema 2 without the fields that have defaults here.
READABLE: Final = (1, SCHEMA)


class ReportError(ValueError):
    """This is no report that can be read; the text, one line, says why."""


class Report(RunRecord):
    summary: Summary | None = None
    schema: int = SCHEMA


# -- JSON -------------------------------------------------------------------------------------


def to_json(report: Report) -> bytes:
    """The report with its summary. The histograms are in it, so that reports can be merged.

    A field a line: to be looked at where it is short, and small where it is long.
    """
    whole = msgspec.structs.replace(report, summary=summarise(report), schema=SCHEMA)
    encode = msgspec.json.encode
    lines = [f'  "{name}": '.encode() + encode(getattr(whole, name)) for name in whole.__struct_fields__]
    return b"{\n" + b",\n".join(lines) + b"\n}\n"


def from_json(text: bytes) -> Report:
    """The report that `text` holds, its summary worked out anew; ReportError if it is none, or too new."""
    try:
        schema = msgspec.json.decode(text, type=_Schema).schema
        if schema not in READABLE:
            raise ReportError(f"unsupported report schema {schema}; this version reads schemas 1 to {SCHEMA}")
        read = msgspec.json.decode(text, type=Report)
    except msgspec.MsgspecError as error:
        raise ReportError(f"not a dws-loadgen report: {_one_line(error)}") from None
    try:
        read.summary = summarise(read)
    except (ValueError, ArithmeticError) as error:
        raise ReportError(f"inconsistent report: {_one_line(error)}") from None
    return read


def _one_line(error: Exception) -> str:
    return " ".join(str(error).split())


class _Schema(Struct):
    schema: int
