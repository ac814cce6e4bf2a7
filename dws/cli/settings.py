"""Settings: flag, else environment variable, else dws.toml, else default.

What lives here: the table of settings with their names in each source, the
reading of dws.toml, and the parsing of values such as `10GiB`. What must not:
the meaning of the fields of `Config` (dws/config.py), all of which can be set.

The file is the one that DWS_CONFIG names (empty: none), else ./dws.toml, else
dws/dws.toml below ~/.config (XDG_CONFIG_HOME), else /etc/dws/dws.toml:

    balancer = "tcp://192.0.2.10:5600"
    [serve]
    bind = "192.0.2.11"
    [serve.webserver]
    port = 5610
    [config]
    copies = 2
    quota_bytes = "10GiB"
    [sites]
    "www.example.org" = "/www"

An unknown key in it, or a value that does not parse, is a ConfigError that names
the key and the file. Variables may be somebody else's: one that looks like a
misspelt one of ours is a doubt, to be told.
"""

import copy
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self, get_origin

import msgspec
from msgspec import Struct

from dws.addresses import EXAMPLE, endpoints_fault, listed
from dws.cli.front import (
    parse_hosts,
    parse_mode,
    parse_origin,
    parse_proxies,
    parse_public_urls,
    parse_sites,
    parse_stale,
    parse_workers,
    parse_yes,
)
from dws.cli.times import seconds_of
from dws.config import PROXY, REDIRECT, Config
from dws.errors import ConfigError
from dws.places import parse_place

if TYPE_CHECKING:
    from dws.nodes.keys import ClientKey

FILE_NAME: Final = "dws.toml"
FILE_VARIABLE: Final = "DWS_CONFIG"
SYSTEM_FILE: Final = Path("/etc/dws") / FILE_NAME

#: Nodes that run side by side on one host: `[serve.gateway]` is a gateway's, and goes before `[serve]`.
ROLES: Final = ("balancer", "webserver", "gateway", "app", "s3")

_PREFIX: Final = "DWS_"
#: As alike as DWS_COPYS and DWS_COPIES. Less alike are variables that others own.
_MISSPELT: Final = 0.7

_UNITS: Final[dict[str, int]] = {"": 1, "B": 1} | {
    f"{letter}{suffix}": base**power
    for power, letter in enumerate("KMGTP", start=1)
    for suffix, base in (("iB", 1024), ("", 1024), ("B", 1000))
}
_LOG_LEVELS: Final = ("debug", "info", "warning", "error")


def parse_bytes(text: str) -> int:
    """`10GiB`, `10G` (the same), `10GB` (powers of 1000) or plain bytes; ValueError otherwise."""
    match = re.fullmatch(r"\s*(\d+(?:\.\d+)?)\s*([A-Za-z]*)\s*", text)
    unit = next((size for name, size in _UNITS.items() if match and name.lower() == match[2].lower()), None)
    if not match or unit is None:
        raise ValueError(f"{text!r} is not a size, such as 512MiB, 10GiB or 1000000")
    return int(float(match[1]) * unit)


def parse_endpoints(text: str) -> str:
    """One, or several with commas."""
    if fault := endpoints_fault(text):
        raise ValueError(fault)
    return ",".join(listed(text))


def parse_port(text: str) -> int:
    port = int(text) if text.isascii() and text.isdigit() else -1
    if not 0 <= port <= 65_535:
        raise ValueError(f"{text!r} is not a port: wanted 0 (a free one) to 65535")
    return port


def parse_http_port(text: str) -> int:
    """As a port; -1 is no HTTP."""
    return -1 if text == "-1" else parse_port(text)


def parse_seconds(text: str) -> float:
    try:
        seconds = float(text)
    except ValueError:
        raise ValueError(f"{text!r} is no number of seconds") from None
    if not 0 < seconds <= 86_400:
        raise ValueError(f"{text!r} is not a time of up to 86400 seconds")
    return seconds


def parse_log_level(text: str) -> str:
    if text.lower() not in _LOG_LEVELS:
        raise ValueError(f"{text!r} is none of {', '.join(_LOG_LEVELS)}")
    return text.lower()


def parse_key(text: str) -> "ClientKey":
    # It takes pyzmq, which most commands and the help load later or never.
    from dws.nodes.keys import ClientKey

    try:
        return ClientKey.parse(text)
    except ConfigError as error:
        raise ValueError(str(error)) from None


def parse_peers(text: str) -> str:
    """Where etcd is, or "none": a balancer that had peers has none any more."""
    from dws.stores.etcd import NO_PEERS, address_of

    if text != NO_PEERS:
        try:
            address_of(text)
        except ConfigError as error:
            raise ValueError(str(error)) from None
    return text


class Setting(Struct, frozen=True):
    """One setting: `key` is its name in dws.toml, `variable` in the environment."""

    key: str
    variable: str
    parse: Callable[[str], Any]
    default: Any
    flag: str = ""
    """If it is not called as the key is."""


def _parse_time(text: str) -> float:
    """`50ms`, `10m`, or seconds as any number: its bounds are Config's."""
    number, milli = re.subn(r"ms\s*$", "", text.lower())
    try:
        return float(number) / (1000 if milli else 1)
    except ValueError:
        return seconds_of(text)


def _config_parser(field: msgspec.structs.FieldInfo) -> Callable[[str], Any]:
    if field.name.endswith("_bytes"):
        return parse_bytes
    if field.name.endswith("_bytes_s"):
        return lambda text: parse_bytes(text.strip().removesuffix("/s"))
    if field.name.endswith("_s") and field.type is float:
        return _parse_time
    if field.type is str:
        return str
    is_list = get_origin(field.type) is tuple

    def parse(text: str) -> Any:
        value = [part for part in text.split(",") if part] if is_list else text
        try:
            return msgspec.convert(value, field.type, strict=False)
        except msgspec.ValidationError as error:
            raise ValueError(f"{text!r}: {error}") from None

    return parse


_PLAIN: Final = (
    Setting("balancer", "DWS_BALANCER", parse_endpoints, EXAMPLE),
    Setting("timeout_s", "DWS_TIMEOUT_S", parse_seconds, None),
    Setting("key", "DWS_KEY", parse_key, None),
    Setting("keys", "DWS_KEYS", Path, None),
    Setting("gateway", "DWS_GATEWAY", parse_origin, ""),
    Setting("token", "DWS_TOKEN", str.strip, ""),
    Setting("place", "DWS_PLACE", parse_place, ""),
    Setting("log_level", "DWS_LOG_LEVEL", parse_log_level, "info"),
    Setting("serve.name", "DWS_NAME", str, None),
    Setting("serve.bind", "DWS_BIND", str, "127.0.0.1"),
    Setting("serve.advertise", "DWS_ADVERTISE", str, ""),
    Setting("serve.port", "DWS_PORT", parse_port, None),
    Setting("serve.jobs_port", "DWS_JOBS_PORT", parse_port, 0),
    Setting("serve.http_port", "DWS_HTTP_PORT", parse_http_port, -1),
    Setting("serve.http_workers", "DWS_HTTP_WORKERS", parse_workers, 1, "--workers"),
    Setting("serve.data", "DWS_DATA", Path, None),
    Setting("serve.peers", "DWS_PEERS", parse_peers, ""),
    Setting("serve.record", "DWS_RECORD", Path, None),
    Setting("serve.record_max", "DWS_RECORD_MAX", parse_bytes, None),
    Setting("serve.mode", "DWS_HTTP_MODE", parse_mode, REDIRECT),
    Setting("serve.max_stale_s", "DWS_MAX_STALE_S", parse_stale, 0.0),
    Setting("serve.listings", "DWS_LISTINGS", parse_yes, False),
    Setting("serve.tls_cert", "DWS_TLS_CERT", Path, None),
    Setting("serve.tls_key", "DWS_TLS_KEY", Path, None),
    Setting("serve.access_log", "DWS_ACCESS_LOG", os.path.expanduser, ""),
    Setting("serve.trust_proxy", "DWS_TRUST_PROXY", parse_proxies, ()),
    Setting("serve.public_url", "DWS_PUBLIC_URL", parse_public_urls, ()),
    Setting("serve.s3_hostname", "DWS_S3_HOSTNAME", parse_hosts, ()),
    Setting("sites", "DWS_SITES", parse_sites, {}, "--site"),
)
CONFIG_FIELDS: Final = tuple(field.name for field in msgspec.structs.fields(Config))
SETTINGS: Final[dict[str, Setting]] = {
    setting.key: setting
    for setting in (
        *_PLAIN,
        *(
            Setting(f"config.{field.name}", f"DWS_{field.name.upper()}", _config_parser(field), field.default)
            for field in msgspec.structs.fields(Config)
        ),
    )
}


class Settings:
    """What the environment and dws.toml say. Flags, which go before both, are given to each call."""

    def __init__(self, environ: Mapping[str, str], table: Mapping[str, Any], file: str = FILE_NAME) -> None:
        """`table` is the parsed file: nested tables, checked here for unknown keys."""
        self._environ = environ
        self._file = file
        self._role = ""
        self._table = _flat(table, file)
        for key, value in self._table.items():
            # Also where something else goes before it: a wrong file should show before it counts.
            _parsed(SETTINGS[_without_role(key)], value, f"{key} in {file}")

    @classmethod
    def load(cls, environ: Mapping[str, str] | None = None, directory: Path | None = None) -> Self:
        environ = os.environ if environ is None else environ
        path = find_file(environ, directory or Path())
        if path is None:
            return cls(environ, {})
        import tomllib

        try:
            # Some editors put a byte-order mark first.
            return cls(environ, tomllib.loads(path.read_text("utf-8-sig")), str(path))
        except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
            raise ConfigError(f"{path} is not TOML: {error}") from None
        except OSError as error:
            raise ConfigError(f"cannot read {path}: {error.strerror}") from None

    def of(self, role: str) -> Self:
        """The same, as a node of this role has them."""
        own = copy.copy(self)
        own._role = role
        return own

    def doubts(self) -> list[str]:
        """Variables that look like misspelt ones of ours, in words."""
        known = {setting.variable.removeprefix(_PREFIX) for setting in SETTINGS.values()}
        known.add(FILE_VARIABLE.removeprefix(_PREFIX))
        found = []
        for variable in sorted(self._environ):
            name = variable.removeprefix(_PREFIX)
            if name != variable and name not in known:
                near = _close(name, known, _MISSPELT)
                found += [f"{variable} is no setting; did you mean {_PREFIX}{near[0]}?"] if near else []
        return found

    def get(self, key: str, flag: Any = None) -> Any:
        """The setting's value; a flag that was given, already parsed or still text, goes first."""
        setting = SETTINGS[key]
        if flag is not None:
            return _parsed(setting, flag, setting.flag or _flag_name(key))
        # A variable set to nothing is one that is not set, as in unit files.
        if text := self._environ.get(setting.variable):
            return _parsed(setting, text, setting.variable)
        for name in (_with_role(key, self._role), key):
            if name in self._table:
                return _parsed(setting, self._table[name], f"{name} in {self._file}")
        return setting.default

    def is_set(self, key: str) -> bool:
        return bool(self._environ.get(SETTINGS[key].variable)) or key in self._table

    def own(self, key: str) -> Any:
        """What the file says for this role alone; None if nothing."""
        return self._table.get(_with_role(key, self._role))

    def config(self, flags: Mapping[str, Any], pairs: tuple[str, ...] = ()) -> Config:
        """The whole Config: named flags (None: not given), then `key=value` pairs, go before the rest."""
        given = {name: value for name, value in flags.items() if value is not None}
        for pair in pairs:
            name, equals, value = pair.partition("=")
            if not equals or name not in CONFIG_FIELDS:
                raise ConfigError(f"--set {pair}: wanted KEY=VALUE{_nearest(name, CONFIG_FIELDS)}")
            given[name] = _parsed(SETTINGS[f"config.{name}"], value, f"--set {name}")
        return Config(**{name: self.get(f"config.{name}", given.get(name)) for name in CONFIG_FIELDS})


def _with_role(key: str, role: str) -> str:
    """`serve.port` is `serve.gateway.port` in the table of gateways alone."""
    return key.replace("serve.", f"serve.{role}.", 1) if role else key


def _without_role(key: str) -> str:
    parts = key.split(".")
    return f"serve.{parts[2]}" if len(parts) == 3 and parts[0] == "serve" and parts[1] in ROLES else key


def _flag_name(key: str) -> str:
    """`config.period_s` is the flag --period: units are in the help instead."""
    name = key.rpartition(".")[2].removesuffix("_s").removesuffix("_bytes")
    return f"--{name.replace('_', '-')}"


def find_file(environ: Mapping[str, str], directory: Path) -> Path | None:
    """The settings file to read, or None. One that DWS_CONFIG names must be there."""
    named = environ.get(FILE_VARIABLE)
    if named is not None:
        return Path(named) if named else None
    home = environ.get("XDG_CONFIG_HOME") or (environ["HOME"] + "/.config" if environ.get("HOME") else None)
    paths = [directory / FILE_NAME, *([Path(home) / "dws" / FILE_NAME] if home else []), SYSTEM_FILE]
    return next((path for path in paths if _is_file(path)), None)


def _is_file(path: Path) -> bool:
    """A directory that may not be looked into has no settings for this user: root's, after runuser(1)."""
    try:
        return path.is_file()
    except PermissionError:
        return False


def _parsed(setting: Setting, value: Any, source: str) -> Any:
    """A value from any source; TOML's and click's own types go the way of text, so all are checked alike."""
    if isinstance(value, list | tuple):
        value = ",".join(map(str, value))
    try:
        return setting.parse(str(value))
    except ValueError as error:
        raise ConfigError(f"{source}: {error}") from None


def _flat(table: Mapping[str, Any], file: str) -> dict[str, Any]:
    """`{"config": {"copies": 2}}` as `{"config.copies": 2}`; unknown keys are an error that names all."""
    found: dict[str, Any] = {}
    for key, value in table.items():
        if key == "sites" and isinstance(value, dict):
            found[key] = [f"{host}={prefix}" for host, prefix in _dotted(value)]
        elif isinstance(value, dict):
            for inner, deeper in value.items():
                if key == "serve" and inner in ROLES and isinstance(deeper, dict):
                    found |= {f"serve.{inner}.{name}": each for name, each in deeper.items()}
                else:
                    found[f"{key}.{inner}"] = deeper
        else:
            found[key] = value
    unknown = [key for key in found if _without_role(key) not in SETTINGS]
    if unknown:
        near = _nearest(unknown[0], tuple(SETTINGS)) if len(unknown) == 1 else ""
        keys = "unknown key" if len(unknown) == 1 else "unknown keys"
        raise ConfigError(f"{file}: {keys} {', '.join(unknown)}{near}")
    wrong = [
        key
        for key, value in found.items()
        if isinstance(value, dict)
        or (isinstance(value, bool) and SETTINGS[_without_role(key)].parse is not parse_yes)
    ]
    if wrong:
        raise ConfigError(f"{file}: {', '.join(wrong)} must be text, a number or a list of numbers")
    return found


def _dotted(table: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """`www.example.org = "/www"`, which TOML takes for tables in tables, as it was meant."""
    for key, value in table.items():
        if isinstance(value, dict):
            yield from ((f"{key}.{inner}", deeper) for inner, deeper in _dotted(value))
        else:
            yield key, value


def _close(word: str, known: Iterable[str], cutoff: float) -> list[str]:
    import difflib  # as tomllib, loaded where there is something for it to do

    return difflib.get_close_matches(word, list(known), n=1, cutoff=cutoff)


def _nearest(word: str, known: tuple[str, ...]) -> str:
    near = _close(word, known, 0.5)
    return f"; did you mean {near[0]}?" if near else f"; known are {', '.join(known)}"


def front_of(
    settings: Settings,
    mode: str | None,
    listings: bool | None = None,
    public_urls: Sequence[str] = (),
    sites: Sequence[str] = (),
    max_stale_s: str | None = None,
) -> dict[str, Any]:
    """From flags and settings to the fields that GatewaySettings has for them."""
    front = {
        "mode": settings.get("serve.mode", mode),
        "listings": settings.get("serve.listings", listings),
        "public_urls": settings.get("serve.public_url", public_urls or None),
        "sites": settings.get("sites", sites or None),
        "max_stale_s": settings.get("serve.max_stale_s", max_stale_s),
    }
    if front["sites"] and front["mode"] != PROXY:
        raise ConfigError(
            f"sites by host name need the mode {PROXY}: redirects lead to web servers, by names of their own"
        )
    if front["max_stale_s"] and front["mode"] != PROXY:
        raise ConfigError(
            f"--max-stale needs the mode {PROXY}: redirects must lead to servers that are there now"
        )
    return front
