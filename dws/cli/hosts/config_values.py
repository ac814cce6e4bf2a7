"""The names and values of the shared settings, as `dws config` reads and shows them."""

import difflib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from dws.cli.nodes.https_settings import check_roots
from dws.cli.session import warn_of_unit
from dws.errors import ConfigError
from dws.host.roster import Roster
from dws.host.shared_settings import (
    ACME_CA,
    COPIES,
    DEFAULT,
    GATEWAY_KEYS,
    HOST_CONFIG,
    HOSTNAME,
    LOCAL_CONFIG,
    PEERS,
    config_pairs,
    name_of,
    settings_of,
    with_settings,
)
from dws.primitives.pasted import decode_text
from dws.protocol.public_names import LOCALHOST
from dws.settings.declarations import as_text
from dws.settings.resolution import CONFIG_FIELDS, SETTINGS, Settings

KEYS: Final = (*GATEWAY_KEYS, PEERS, *(f"config.{it}" for it in CONFIG_FIELDS if it not in LOCAL_CONFIG))
#: The defaults of a cluster of hosts that differ from those of single nodes.
_HOST_DEFAULTS: Final = {
    HOSTNAME: LOCALHOST, COPIES: "auto", PEERS: "none", ACME_CA: "", "config.scrub_every_s": "auto",
    **HOST_CONFIG,
}  # fmt: skip


def key_of(typed: str) -> str:
    """Return the key of a shared setting, given its name, key or variable. Raises ConfigError."""
    name = typed.strip().lower().replace("-", "_").removeprefix("dws_")
    for key in (*KEYS, *SETTINGS):
        if name in (key, name_of(key)):
            if key in KEYS:
                return key
            raise ConfigError(f"{name} is not shared by the hosts; set it in the dws.toml of each host")
    near = difflib.get_close_matches(name, [name_of(key) for key in KEYS], n=1)
    hint = f"did you mean {near[0]}?" if near else "`dws config show --all` lists the shared settings"
    raise ConfigError(f"unknown setting {typed!r}; {hint}")


def parse_changes(words: Sequence[str]) -> dict[str, str]:
    """Return the roster's text by key, for `NAME VALUE` or several `NAME=VALUE`. Raises ConfigError."""
    if len(words) == 2 and "=" not in words[0]:
        words = ["=".join(words)]
    changes = {}
    for word in words:
        name, equals, text = word.partition("=")
        if not equals:
            raise ConfigError(f"{word} has no value; use NAME=VALUE")
        if (key := key_of(name)) in changes:
            raise ConfigError(f"{name} is given twice; separate the items of a list with commas")
        changes[key] = _parsed(key, text.strip())
    return changes


def _parsed(key: str, text: str) -> str:
    name = name_of(key)
    # An unset shell variable must not open private pages or turn HTTPS off.
    if not text:
        raise ConfigError(f"the value of {name} is empty; for its default, run `dws config unset {name}`")
    if text == _HOST_DEFAULTS.get(key):
        return unset_value(key)
    if isinstance(SETTINGS[key].default, tuple):
        text = ",".join(item.strip() for item in text.split(","))
    try:
        value = SETTINGS[key].parse(text)
    except ValueError as error:
        raise ConfigError(f"{name}: {error}") from None
    warn_of_unit(key, text)
    if isinstance(value, Path):
        check_roots(value)
        return decode_text(value.read_bytes())
    return as_text(value)


def unset_value(key: str) -> str:
    """Return the change that gives a setting the value of a new cluster."""
    return LOCALHOST if key == HOSTNAME else DEFAULT


def checked(roster: Roster, changes: Mapping[str, str]) -> Roster:
    """Return the roster with the changes. Raise ConfigError if they do not fit the other settings."""
    if PEERS in changes:
        raise ConfigError("peers moves the catalog to another etcd; change it with `dws host run --peers`")
    edited = with_settings(roster, changes)
    given = {key: text for key, text in changes.items() if text != DEFAULT}
    Settings({}, {}).config(config_pairs(edited.settings | given))
    if given.keys() & {ACME_CA, "serve.acme_directory"} and not edited.settings.get("serve.acme"):
        raise ConfigError("acme_directory and acme_ca require acme; add acme=EMAIL")
    return edited


def default_text(key: str) -> str:
    return _HOST_DEFAULTS.get(key, _tidy(key, as_text(SETTINGS[key].default)))


def value_text(roster: Roster, key: str) -> str:
    """Return a setting's wanted value. Except for `acme_ca`, `dws config set` accepts this text."""
    text = settings_of(roster).get(key, "")
    if (not text and key != HOSTNAME) or (key == COPIES and not roster.wanted_copies):
        return default_text(key)
    return "(a certificate)" if key == ACME_CA else _tidy(key, text)


def _tidy(key: str, text: str) -> str:
    default = SETTINGS[key].default
    if isinstance(default, bool):
        return text.lower()
    return text.removesuffix(".0") if isinstance(default, float) else text
