"""Validation of a gateway's HTTPS options, which depend on each other."""

from pathlib import Path
from typing import Final

from dws.cli.nodes.node_settings import Values
from dws.errors import ConfigError
from dws.settings.declarations import uses_cluster_certificates
from dws.web.certificates.settings import HTTP_PORT, HTTPS_PORT, NO_PORT, HttpsSettings

_GATEWAY_PORT: Final = 8080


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
