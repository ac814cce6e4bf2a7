"""The settings file that comes with the systemd units: every flag of a node has its place, and is read."""

import re
import tomllib
from pathlib import Path
from typing import Any

import click
import pytest

from dws.cli.nodes.serve import serve
from dws.settings.declarations import ROLES
from dws.settings.resolution import SETTINGS, Settings

FILE = Path(__file__).resolve().parents[2] / "deploy" / "systemd" / "dws.toml"

#: Orders for one start, and the flag for what is below [config].
NO_SETTINGS = {"help", "rebuild", "pairs"}
#: Since a host may run several apps, each has a file of its own, /etc/dws/apps/NAME.env.
OF_ONE_APP = {"app", "at", "workers", "threads", "timeout", "reload", "group", "hash_by"}


def all_set() -> dict[str, Any]:
    """The file's table with every default and example in force."""
    return tomllib.loads(re.sub(r'^#(?=["\w.]+ = )', "", FILE.read_text("utf-8"), flags=re.M))


def is_there(key: str, role: str, table: dict[str, Any]) -> bool:
    first, dot, last = key.rpartition(".")
    if first == "serve":
        return any(
            last in part for part in (table["serve"], *(table["serve"].get(each, {}) for each in ROLES))
        )
    return last in (table[first] if dot else table)


@pytest.mark.parametrize("role", ROLES)
def test_settings_file_has_an_entry_for_every_node_flag(role: str) -> None:
    table = all_set()
    keys = {setting.flag: key for key, setting in SETTINGS.items()}
    for param in serve.commands[role].params:
        if param.name and param.name not in NO_SETTINGS | OF_ONE_APP and not getattr(param, "hidden", False):
            assert isinstance(param, click.Option)
            key = keys[param.opts[-1]]
            assert is_there(key, role, table), f"{param.opts[-1]} is not in {FILE.name}"


def test_settings_file_loads_as_shipped_and_with_all_settings_uncommented() -> None:
    text = FILE.read_text("utf-8")
    as_it_comes = Settings({}, tomllib.loads(text))
    server = as_it_comes.of("webserver")
    assert [server.get(f"serve.{port}") for port in ("port", "jobs_port", "http_port")] == [5610, 5611, 8081]
    assert as_it_comes.of("gateway").get("serve.port") is None
    everything = Settings({}, all_set())
    assert everything.config({}) == as_it_comes.config({}), "the defaults that it names are the defaults"
    assert everything.of("gateway").get("sites") == {"www.example.org": "/www"}
