"""The contents of /etc/dws/dws.toml and /etc/dws/dws.env, as `dws setup` creates and extends them.

A later run changes a setting only if it is unset or still has the value that the first run gave it.
"""

import tomllib
from pathlib import Path
from typing import Final, NamedTuple

from dws.cli.settings import SYSTEM_FILE, Settings
from dws.cli.setup.toml_edit import toml_text, values_of, with_value
from dws.errors import ConfigError
from dws.protocol.config import PROXY, Config

KEYS_FILE: Final = SYSTEM_FILE.with_name("keys")
ACME_CA_FILE: Final = SYSTEM_FILE.with_name("acme-ca.pem")
ENVIRONMENT_FILE: Final = SYSTEM_FILE.with_name("dws.env")

#: Lines of dws.env, which only the services read. With `copies = 1` in dws.toml, `dws put` would request one
#: copy explicitly, and its pages would keep one copy when the cluster grows.
ONE_COPY: Final = (
    "# This cluster stores one copy of each page. `dws setup --copies 2` removes this line and the next.",
    "DWS_COPIES=1",
)

_LOOPBACK: Final = "127.0.0.1"
_INITIAL: Final[dict[str, object]] = {
    "keys": str(KEYS_FILE),
    "serve.webserver.http_port": -1,
    "serve.gateway.mode": PROXY,
    "serve.gateway.bind": _LOOPBACK,
}
#: A reverse proxy publishes the gateway's port, so the dashboard gets another.
_BEHIND_PROXY: Final[dict[str, object]] = {
    "serve.gateway.trust_proxy": [_LOOPBACK],
    "serve.gateway.dashboard": f"{_LOOPBACK}:8090",
}


class Options(NamedTuple):
    """The validated flags of `dws setup`. An empty value means that the flag was not given."""

    acme: str = ""
    acme_directory: str = ""
    acme_ca: Path | None = None
    private_address: str = ""
    join: str = ""
    """The endpoints of the cluster to join."""
    name: str = ""
    copies: int = 0


def settings_of(text: str) -> Settings:
    """Parse and validate a settings file. The caller's environment is ignored, as it is by the services."""
    try:
        return Settings({}, tomllib.loads(text), str(SYSTEM_FILE))
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"{SYSTEM_FILE} is not valid TOML: {error}") from None


def created(template: str, options: Options) -> str:
    """Return a new settings file, based on the commented one that comes with the systemd units."""
    for key, value in (_INITIAL if options.acme else _INITIAL | _BEHIND_PROXY).items():
        template = with_value(template, key, value)
    return template


def with_options(text: str, options: Options, own_balancer: str) -> str:
    """Return the settings file with the options applied. Raise ConfigError if one conflicts with the file.

    Args:
        own_balancer: The endpoint of a balancer that listens on `options.private_address`.
    """
    current = values_of(text)
    # The settings that a flag names must take its value. Those that it only implies yield to an edit.
    named: dict[str, object] = {
        "balancer": options.join,
        "serve.bind": options.private_address,
        "serve.gateway.acme": options.acme,
        "serve.gateway.acme_directory": options.acme_directory,
        "serve.gateway.acme_ca": options.acme_ca and str(ACME_CA_FILE),
    }
    if options.copies != current.get("config.copies", Config().copies):
        named["config.copies"] = options.copies
    implied: dict[str, object] = {}
    if options.acme and "serve.gateway.acme" not in current:
        implied |= {"serve.gateway.bind": "::", "serve.gateway.dashboard": f"{_LOOPBACK}:8080"}
    if options.private_address and not options.join:
        implied["balancer"] = own_balancer
    named = {key: value for key, value in named.items() if value}
    for key, value in (implied | named).items():
        if current.get(key) == value:
            continue
        if current.get(key) in (None, _INITIAL.get(key)):
            text = with_value(text, key, value)
        elif key in named:
            raise ConfigError(
                f"{SYSTEM_FILE} sets {key} to {toml_text(current[key])}, and dws setup does not overwrite it."
                f" To use {toml_text(value)}, edit the file and run: systemctl restart 'dws-*'"
            )
    return text
