"""Changes to single values of a TOML file that keep its comments and layout."""

import json
import re
import tomllib
from contextlib import suppress
from typing import Final

from dws.errors import ConfigError
from dws.settings.resolution import dotted_items

_HEADING: Final = re.compile(r"\s*\[\s*([\w.-]+)\s*\]")


def values_of(text: str) -> dict[str, object]:
    """Return the values of a TOML document by dotted key, such as `serve.gateway.mode`."""
    return dict(dotted_items(tomllib.loads(text)))


def with_value(text: str, key: str, value: object) -> str:
    """Return `text` with the dotted `key` set to `value`, and all other values unchanged.

    The new line replaces the key's line or its commented-out example, or else starts the key's table. Raises
    ConfigError if the layout does not allow that, as with an inline table. None removes the key.
    """
    table, _, name = key.rpartition(".")
    lines = text.splitlines()
    line = "" if value is None else f"{name} = {toml_text(value)}"
    if (rows := _rows_of(lines, table)) is None:
        lines += ["", f"[{table}]", line]
    else:
        matches = [row for row in rows if re.match(rf"\s*#?{re.escape(name)}\s*=", lines[row])]
        if matches:
            lines[min(matches, key=lambda row: lines[row].lstrip().startswith("#"))] = line
        else:
            lines.insert(rows.start, line)
    changed = "\n".join([*lines, ""])
    expected = {name: each for name, each in (values_of(text) | {key: value}).items() if each is not None}
    with suppress(tomllib.TOMLDecodeError):
        if values_of(changed) == expected:
            return changed
    remedy = "remove it" if value is None else f"set it to {toml_text(value)}"
    raise ConfigError(f"cannot change {key} in the settings file; {remedy} in an editor")


def toml_text(value: object) -> str:
    """Format text, an integer or a list of these. TOML writes them as JSON does."""
    return json.dumps(value, ensure_ascii=False)


def _rows_of(lines: list[str], table: str) -> range | None:
    """Return the line numbers of a table's body, or None if it has no heading. The top level is ""."""
    headings = [(-1, ""), *((row, it[1]) for row, line in enumerate(lines) if (it := _HEADING.match(line)))]
    ends = [*(row for row, _ in headings[1:]), len(lines)]
    bodies = {name: range(row + 1, end) for (row, name), end in zip(headings, ends, strict=True)}
    return bodies.get(table)
