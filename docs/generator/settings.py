"""Generates the reference of all settings from their declarations."""

import ast
import inspect
from itertools import pairwise

from docs.generator.commands import escaped
from dws.protocol.config import Config
from dws.settings.declarations import CLUSTER, CONFIG_FLAGS, DECLARATIONS, ROLES, Setting, as_text
from dws.settings.resolution import SETTINGS

_UNITS = (("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20))


def _entry(key: str, meaning: str, **facts: str) -> str:
    """Return an item of a definition list, which fits on a phone where a table would not."""
    listed = " ".join(f"{name.capitalize()}: {value}." for name, value in facts.items() if value)
    return f"`{key}`\n: {escaped(meaning)}\n\n  {listed}\n"


def _code(text: str) -> str:
    return f"`{text}`" if text else ""


def _setting_entry(setting: Setting, roles: str = "") -> str:
    default = _code(as_text(setting.default)) if setting.default else ""
    variable, flag = _code(setting.variable), _code(setting.usage)
    return _entry(setting.key, setting.help, default=default, variable=variable, flag=flag, roles=roles)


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


def _config_entries() -> list[str]:
    [definition] = ast.parse(inspect.getsource(Config)).body
    assert isinstance(definition, ast.ClassDef)
    meanings = {
        ast.unparse(field.target): ast.literal_eval(docstring.value)
        for field, docstring in pairwise(definition.body)
        if isinstance(field, ast.AnnAssign) and isinstance(docstring, ast.Expr)
    }
    flags = {key: _code(usage) for key, (usage, _) in CONFIG_FLAGS.items()}
    return [
        _entry(
            name,
            meanings[name],
            default=_code(_config_default(name)),
            variable=_code(SETTINGS[f"config.{name}"].variable),
            flag=flags.get(name, ""),
        )
        for name in Config.__struct_fields__
    ]


def settings_page() -> str:
    general = [each for each in DECLARATIONS if "." not in each.key and each.key != "sites"]
    parts = [
        "# All settings\n",
        "[Settings](settings.md) explains where to put these keys, and how a host uses them.\n",
        "## General settings\n",
        *map(_setting_entry, general),
        "## Node settings\n",
        "The defaults are those of `dws serve`. Some differ in [`dws host run`](dws/host.md#dws-host-run).\n",
        *(_setting_entry(each, _roles(each)) for each in DECLARATIONS if each not in general),
        "## Tuning\n",
        "These keys belong in the `[config]` table.\n",
        *_config_entries(),
    ]
    return "\n".join(parts)
