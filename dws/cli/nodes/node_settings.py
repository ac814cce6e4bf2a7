"""The options of the commands that start nodes, and the validation of their values."""

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, Final, TypeVar

import click
from msgspec import Struct

from dws.cli import output
from dws.cli.session import Decorator, Session, setting_option, stacked, warn_of_unit
from dws.errors import ConfigError, Refused
from dws.protocol.config import PROXY, REDIRECT, Config
from dws.runtime.files.owners import owner_of
from dws.runtime.processes import AccessLogSettings
from dws.settings.declarations import (
    CLUSTER,
    CONFIG_FLAGS,
    DECLARATIONS,
    Setting,
    config_setting,
    declared_for,
    uses_cluster_certificates,
)
from dws.settings.resolution import Settings
from dws.web.certificates.settings import HTTP_PORT, HTTPS_PORT, NO_PORT, HttpsSettings

_Struct = TypeVar("_Struct", bound=Struct)

#: The parsed settings by field name. Each has the type that its parser returns.
Values = dict[str, Any]

#: A shell often has these for the client commands that follow.
_CLIENT_KEYS: Final = ("balancer", "timeout_s", "key", "gateway", "token", "allow_http", "profile")

_GATEWAY_PORT: Final = 8080


def node_options(role: str) -> Decorator:
    """Return a decorator that adds the setting flags of one kind of node, such as a gateway, to a command."""
    settings = declared_for(role)
    if role == CLUSTER:
        settings = [s if s.cluster_usage is None else s._replace(usage=s.cluster_usage) for s in settings]
    return setting_flags(settings)


def _config_pair(text: str) -> str:
    name, _, value = text.partition("=")
    warn_of_unit(f"config.{name}", value)
    return text


def setting_flags(declared: list[Setting]) -> Decorator:
    """Return a decorator that adds the flags of these settings and of the [config] table to a command.

    The command function gets the `--set KEY=VALUE` flags as `pairs`, and reads all others from the Session.
    """
    settings = [*declared, *map(config_setting, CONFIG_FLAGS)]
    flags = [setting_option(setting) for setting in settings if setting.usage]
    pairs = click.option(
        "--set", "pairs", metavar="KEY=VALUE", multiple=True, type=_config_pair,
        help="Set any field of the [config] table, such as beat_s=0.5. Repeatable.",
    )  # fmt: skip
    return stacked(*flags, pairs)


def resolve(session: Session, role: str, pairs: tuple[str, ...] = ()) -> Values:
    """Return the settings of one kind of node by name. The cluster-wide Config is under the key `config`."""
    return own_settings(session, role) | {"config": Config(**given_config(session, pairs))}


def given_config(session: Session, pairs: tuple[str, ...]) -> Values:
    """Return the fields of Config that are set. They are not checked against each other."""
    flags = {field: session.flags.get(f"config.{field}") for field in CONFIG_FLAGS}
    return session.settings.given_config(flags, pairs)


def own_settings(session: Session, role: str) -> Values:
    """Return the settings of one kind of node by name, without the cluster-wide Config."""
    values: Values = {}
    for setting in declared_for(role):
        table = _cluster_table(setting) if role == CLUSTER else role
        values[setting.field] = session.settings.of(table).get(setting.key, session.flags.get(setting.key))
    if "mode" in values and uses_cluster_certificates(values) and not values["tls_cert"]:
        # Web servers do not use the cluster's certificates, so a redirect would lead to plain HTTP.
        if session.settings.of("gateway").given("serve.mode", session.flags.get("serve.mode")) == REDIRECT:
            raise ConfigError("--acme and --https require proxy mode, because a redirect would leave HTTPS")
        values["mode"] = PROXY
    if values.get("sites") and values["mode"] != PROXY:
        raise ConfigError("sites by host name require proxy mode, because a redirect changes the host name")
    if values.get("max_stale_s") and values["mode"] != PROXY:
        raise ConfigError("--max-stale requires proxy mode, because a redirect must point to a live server")
    return values


def _cluster_table(setting: Setting) -> str:
    """Return the node type whose `[serve.TYPE]` table in dws.toml supplies a setting to `dws cluster run`. If
    gateways and other nodes both have the setting, the gateway's table is used."""
    return "gateway" if "gateway" in setting.roles and not setting.api else setting.roles[0]


def refuse_root(data: Path | None) -> None:
    """Raise Refused if root would run a node in a directory that the services' user controls."""
    if data and (user := owner_of(data, is_new=True)):
        raise Refused(
            f"the user {user.name} can change {data}, so root must not run dws there; put"
            f" `runuser -u {user.name} --` before the command"
        )


def check_http_files(values: Values) -> None:
    """Check the TLS certificate and the access log file early, so that errors reach the terminal."""
    if values["tls_cert"] or values["tls_key"]:
        from dws.web.server.certificates import certificate_of

        if certificate := certificate_of(values["tls_cert"], values["tls_key"]):
            certificate.check()
    if _access_log(values).path:
        from dws.web.server.access_log import check_writable

        check_writable(values["access_log"])


def _access_log(values: Mapping[str, Any]) -> AccessLogSettings:
    """Return the settings of the access log. Raise ConfigError if they contradict each other."""
    path, proxies, has_site = values["access_log"], values["trust_proxy"], values["access_log_site"]
    return AccessLogSettings(path, proxies, has_site, values["access_log_host"], values["access_log_format"])


def build(kind: type[_Struct], values: Mapping[str, Any], **overrides: object) -> _Struct:
    """Create the struct `kind`, filling each field from the same key in `overrides` or `values`. Other keys
    are ignored, and a field whose value is None or missing keeps its default."""
    fields = {**values, **overrides}
    if "access_log" in values:
        fields["access_log"] = _access_log(values)
    return kind(**{name: fields[name] for name in kind.__struct_fields__ if fields.get(name) is not None})


def warn_of_unused(
    settings: Settings, command: str, used: Collection[str], flags: Mapping[str, str] | None = None
) -> None:
    """Warn of each variable whose setting key is not in `used`. `flags` has the flags to suggest, by key.

    They are not errors, because the nodes of a host often share one environment.
    """
    for variable in settings.unknown_variables():
        output.warn(f"unknown variable {variable} has no effect")
    for setting in DECLARATIONS:
        if setting.key in (*used, *_CLIENT_KEYS) or not settings.has_variable(setting.key):
            continue
        text = f"{setting.variable} has no effect on `{command}`"
        if flags and setting.key in flags:
            text += f"; use {flags[setting.key]}"
        output.warn(text)


def https_settings(role: str, values: Values, *, has_keys: bool) -> HttpsSettings:
    """Return the HTTPS settings of a gateway, a console or a whole cluster. Raises ConfigError."""
    acme, directory, roots = values["acme"], values["acme_directory"], values["acme_ca"]
    uses_cluster = uses_cluster_certificates(values)
    is_https = uses_cluster or bool(values["tls_cert"])
    if not acme and (directory or roots):
        raise ConfigError("--acme-directory and --acme-ca require --acme EMAIL")
    if uses_cluster and not has_keys:
        raise ConfigError(
            "--acme and --https require a cluster with keys, which encrypt the certificates' private keys."
            " Add --keys; see `dws keys --help`"
        )
    if roots is not None:
        check_roots(roots)
    redirect_port = values["redirect_port"]
    if redirect_port is None:
        # An S3 gateway or a console usually shares its host with an HTTP gateway, which then has port 80.
        redirect_port = HTTP_PORT if uses_cluster and role not in ("s3", "console") else NO_PORT
    if redirect_port != NO_PORT and not is_https:
        raise ConfigError("--redirect-port requires HTTPS: add --acme, --https or --tls-cert")
    return HttpsSettings(
        is_https=is_https, acme=acme, acme_directory=directory, acme_ca=roots, redirect_port=redirect_port
    )


def gateway_port(given: int | None, values: Values, https: HttpsSettings) -> int:
    """Return the HTTP gateway's main port: `given`, or else the default. Raises ConfigError."""
    default = HTTPS_PORT if uses_cluster_certificates(values) else _GATEWAY_PORT
    port = default if given is None else given
    if port and port == https.redirect_port:
        raise ConfigError(
            f"port {port} cannot serve both HTTPS and the redirects to it; use {HTTPS_PORT} for HTTPS"
        )
    return port


def check_roots(path: Path) -> None:
    import ssl

    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(path)
    except OSError as error:
        reason = "it contains no PEM certificate" if isinstance(error, ssl.SSLError) else error.strerror
        raise ConfigError(f"--acme-ca: cannot use {path}: {reason}") from None


def _group(text: str) -> str:
    from dws.tenancy.app_groups import checked_group

    return checked_group(text)


def _hash_by(text: str) -> str:
    from dws.tenancy.app_groups import checked_hash_by
    from dws.web.server.forwarding import HOP_BY_HOP

    hash_by = checked_hash_by(text)
    if (header := hash_by.removeprefix("header:")) in {*HOP_BY_HOP, "forwarded", "via"}:
        raise ValueError(f"gateways change the header {header}, so it cannot name an account")
    return hash_by


group_option: Decorator = click.option(
    "--group", type=_group, metavar="NAME",
    help="Serve only this group's share of the accounts. See --hash-by and `dws app-group`.",
)  # fmt: skip
hash_by_option: Decorator = click.option(
    "--hash-by", metavar="SOURCE:NAME", type=_hash_by,
    help="Where a request names its account: header:NAME, cookie:NAME or query:NAME.",
)  # fmt: skip
