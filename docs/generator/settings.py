"""Writes docs/reference/all-settings.md from the declarations: `python -m docs.generator.settings`."""

import ast
import inspect
from collections.abc import Iterable
from itertools import pairwise

from docs.generator.commands import escaped
from docs.generator.pages import DOCS
from dws.protocol.config import Config
from dws.settings.declarations import CLUSTER, CONFIG_FLAGS, DECLARATIONS, ROLES, Setting, as_text
from dws.settings.resolution import SETTINGS

PAGE = DOCS / "reference/all-settings.md"
COMMAND = "python -m docs.generator.settings"
_UNITS = (("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20))
#: With more columns, a table would not fit on a phone.
_TABLE_HEAD = "| Key, variable and flag | Meaning |\n| --- | --- |\n"


def _row(names: Iterable[str], meaning: str, **facts: str) -> str:
    listed = "".join(f" {name.capitalize()}: {value}." for name, value in facts.items() if value)
    cells = ["<br>".join(_code(name) for name in names if name), escaped(meaning) + listed]
    return "| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |\n"


def _table(rows: Iterable[str]) -> str:
    return _TABLE_HEAD + "".join(rows)


def _code(text: str) -> str:
    return f"`{text}`" if text else ""


def _setting_row(setting: Setting, roles: str = "") -> str:
    default = _code(as_text(setting.default)) if setting.default else ""
    return _row([setting.key, setting.variable, setting.usage], setting.help, default=default, roles=roles)


def _roles(setting: Setting) -> str:
    roles = tuple(role for role in setting.roles if role != CLUSTER)
    return "all" if roles == ROLES else ", ".join(roles)


def _config_default(field: str) -> str:
    value = getattr(Config(), field)
    if value is None:
        return ""
    if "_bytes" in field:
        unit, size = next((unit, size) for unit, size in _UNITS if value % size == 0)
        return f"{value // size}{unit}{'/s' if field.endswith('_s') else ''}"
    values = value if isinstance(value, tuple) else (value,)
    return ",".join(f"{each:.10g}" if isinstance(each, float) else str(each) for each in values)


def _config_rows() -> list[str]:
    [definition] = ast.parse(inspect.getsource(Config)).body
    assert isinstance(definition, ast.ClassDef)
    meanings = {
        ast.unparse(field.target): ast.literal_eval(docstring.value)
        for field, docstring in pairwise(definition.body)
        if isinstance(field, ast.AnnAssign) and isinstance(docstring, ast.Expr)
    }
    flags = {key: usage for key, (usage, _) in CONFIG_FLAGS.items()}
    return [
        _row(
            [name, SETTINGS[f"config.{name}"].variable, flags.get(name, "")],
            meanings[name],
            default=_code(_config_default(name)),
        )
        for name in Config.__struct_fields__
    ]


def settings_page() -> str:
    general = [each for each in DECLARATIONS if "." not in each.key and each.key != "sites"]
    parts = [
        "# All settings\n",
        f"This page is generated from the code by `{COMMAND}`. Do not edit it.\n",
        "[Settings](settings.md) explains where to put these keys.\n",
        "## General settings\n",
        _table(map(_setting_row, general)),
        "## Node settings\n",
        "The defaults are those of `dws serve`. "
        "Some differ in [`dws host run`](settings.md#settings-of-dws-host-run).\n",
        _table(_setting_row(each, _roles(each)) for each in DECLARATIONS if each not in general),
        "## Tuning\n",
        "These keys belong in the `[config]` table.\n",
        _table(_config_rows()),
    ]
    return "\n".join(parts)


if __name__ == "__main__":
    PAGE.write_text(settings_page(), "utf-8")
