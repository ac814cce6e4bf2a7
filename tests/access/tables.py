"""Comparison of a cluster's answers with a table that is kept as text.

After an intended change, run the tests with DWS_WRITE_TABLES=1, and name the changed rows in the commit.
"""

import difflib
import os
from pathlib import Path


def assert_table(file_name, rows):
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]
    path = Path(__file__).with_name(file_name)
    if os.environ.get("DWS_WRITE_TABLES"):
        path.write_text("".join(f"{line}\n" for line in lines), "utf-8")
    expected = path.read_text("utf-8").splitlines()
    assert lines == expected, "\n".join(difflib.unified_diff(expected, lines, file_name, lineterm="", n=0))
