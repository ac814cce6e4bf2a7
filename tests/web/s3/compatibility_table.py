"""Generates the table in docs/reference/s3.md: `python -P tests/web/s3/compatibility_table.py`."""

import re
from collections.abc import Iterator
from pathlib import Path

from dws.web.s3.parameter_checks import UNSUPPORTED
from dws.web.s3.routing import OPERATIONS

PAGE = Path(__file__).resolve().parents[3] / "docs" / "reference" / "s3.md"
_TABLE = re.compile(r"(<!-- generated: operations -->\n)(?:\|.*\n)*")


def rows() -> Iterator[tuple[str, str, str]]:
    """Yield the name of each operation, whether it is supported, and a note."""
    for operation in OPERATIONS.values():
        anonymous = "A policy or ACL can allow it without a signature." if operation.allows_anonymous else ""
        yield from (
            (name, "Yes", f"{operation.note} {anonymous}".strip()) for name in operation.names.split()
        )
    for feature in UNSUPPORTED.values():
        notes = {
            "Get": "Reports that nothing is configured." if feature.default or feature.not_set else "",
            "Delete": "Succeeds, because nothing is configured." if feature.not_set else "",
        }
        yield from ((verb + feature.subject, "No", notes.get(verb, "")) for verb in feature.verbs.split())


def filled(text: str) -> str:
    """Return the page with a current table, in which operations with the same note share a row."""
    groups: dict[tuple[str, str], list[str]] = {}
    for name, supported, note in sorted(rows(), key=lambda row: (row[1] != "Yes", bool(row[2]), row[0])):
        groups.setdefault((supported, note), []).append(name)
    lines = [("Operations", "Supported", "Notes"), ("---",) * 3]
    lines += [(", ".join(names), *cells) for cells, names in groups.items()]
    return _TABLE.sub(lambda match: match[1] + "".join(f"| {' | '.join(line)} |\n" for line in lines), text)


if __name__ == "__main__":
    PAGE.write_text(filled(PAGE.read_text("utf-8")), "utf-8")
