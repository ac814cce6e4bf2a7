"""Generates the tables of docs/reference/settings.md: `python -P tests/settings_tables.py`."""

import ast
import inspect
import re
from itertools import pairwise
from pathlib import Path

from dws.protocol.config import Config
from dws.settings.declarations import CLUSTER, CONFIG_FLAGS, DECLARATIONS, ROLES, Setting, as_text

PAGE = Path(__file__).resolve().parents[1] / "docs" / "reference" / "settings.md"
_TABLE = re.compile(r"(<!-- generated: (\w+) -->\n)(?:\|.*\n)*")
_UNITS = (("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20))


def _table(headings: str, rows: list[list[str]]) -> str:
    head = headings.split()
    lines = [head, ["---"] * len(head), *rows]
    return "".join("| " + " | ".join(cell.replace("|", "\\|") for cell in line) + " |\n" for line in lines)


def _code(text: str) -> str:
    return f"`{text}`" if text else ""


def _row(setting: Setting) -> list[str]:
    default = _code(as_text(setting.default)) if setting.default else ""
    return [_code(setting.key), _code(setting.variable), _code(setting.usage), default, setting.help]


def _roles(setting: Setting) -> str:
    roles = tuple(role for role in setting.roles if role != CLUSTER)
    return "all" if roles == ROLES else ", ".join(roles)


def _config_default(field: str) -> str:
    value = getattr(Config(), field)
    if "_bytes" in field:
        unit, size = next((unit, size) for unit, size in _UNITS if value % size == 0)
        return f"{value // size}{unit}{'/s' if field.endswith('_s') else ''}"
    values = value if isinstance(value, tuple) else (value,)
    return ",".join(f"{each:g}" if isinstance(each, float) else str(each) for each in values)


def _config_rows() -> list[list[str]]:
    [definition] = ast.parse(inspect.getsource(Config)).body
    meanings = {
        field.target.id: " ".join(docstring.value.value.split())
        for field, docstring in pairwise(definition.body)
        if isinstance(field, ast.AnnAssign) and isinstance(docstring, ast.Expr)
    }
    return [[_code(name), _code(_config_default(name)), meanings[name]] for name in Config.__struct_fields__]


def filled(text: str) -> str:
    """Return the page with each marked table generated from the declarations."""
    general = [each for each in DECLARATIONS if "." not in each.key and each.key != "sites"]
    tables = {
        "general": _table("Key Variable Flag Default Description", [_row(each) for each in general]),
        "nodes": _table(
            "Key Variable Flag Default Description Roles",
            [[*_row(each), _roles(each)] for each in DECLARATIONS if each not in general],
        ),
        "flags": _table("Flag Key", [[_code(usage), _code(key)] for key, (usage, _) in CONFIG_FLAGS.items()]),
        "config": _table("Key Default Description", _config_rows()),
    }
    return _TABLE.sub(lambda match: match[1] + tables[match[2]], text)


if __name__ == "__main__":
    PAGE.write_text(filled(PAGE.read_text("utf-8")), "utf-8")
