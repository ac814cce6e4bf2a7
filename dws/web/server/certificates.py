"""The certificate files of an HTTPS server: detecting their renewal, and warning before they expire."""

import logging
import ssl
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from msgspec import Struct

from dws.auth.tls_pair import TlsPair
from dws.errors import ConfigError
from dws.protocol.limits import CERTIFICATE_WARNING_S
from patterns.address import Address

_Stamp = tuple[tuple[int, int, int], ...]

_WARN_BEFORE: Final = timedelta(seconds=CERTIFICATE_WARNING_S)


class Certificate(Struct, frozen=True):
    """The paths of a PEM certificate chain (such as certbot's fullchain.pem) and its unencrypted key."""

    cert: Path
    key: Path

    def stamp(self) -> _Stamp:
        """Return a fingerprint of the certificate and key files to detect renewal; empty if missing."""
        try:
            stats = [path.stat() for path in (self.cert, self.key)]
        except OSError:
            return ()
        return tuple((stat.st_ino, stat.st_mtime_ns, stat.st_size) for stat in stats)

    def check(self) -> datetime:
        """Return the certificate's expiry time. Raises ConfigError if the certificate is unusable.

        An expired one is accepted, because a web server that refused to start would take its replicas
        offline.
        """
        return self.load()[1]

    def load(self) -> tuple[ssl.SSLContext, datetime]:
        """Read the TLS files once. Return an SSL context and the expiry time, or raise ConfigError."""
        pair = TlsPair.read(self.cert, self.key)
        return pair.context(), datetime.fromtimestamp(pair.check(time.time()).not_after, UTC)


class ExpiryReminder:
    """A schedule for logging a certificate's expiry: once at first, then daily in the last three weeks."""

    def __init__(self) -> None:
        self._last_logged: tuple[datetime, int] | None = None

    def due(self, expiry: datetime, now: datetime) -> tuple[int, str] | None:
        """Return the log level and text of the certificate expiry notice that is due now, or None."""
        left = min(expiry - now, _WARN_BEFORE)
        if self._last_logged == (expiry, left.days):
            return None
        self._last_logged = (expiry, left.days)
        when = f"{expiry:%Y-%m-%d %H:%M} UTC"
        if left == _WARN_BEFORE:
            return logging.INFO, f"is valid until {when}"
        if left.days >= 0:
            return logging.WARNING, f"expires on {when}: renew it; new files are loaded without a restart"
        return logging.ERROR, f"has expired (on {when}): browsers reject it until it is renewed"


def certificate_of(cert: Path | None, key: Path | None) -> Certificate | None:
    """Return the certificate for the TLS options, or None if HTTPS is not configured."""
    if cert is None and key is None:
        return None
    if cert is None or key is None:
        raise ConfigError("HTTPS requires both --tls-cert and --tls-key")
    return Certificate(cert, key)


def url_of(host: str, port: int, is_https: bool) -> str:
    return Address(host, port).url("https" if is_https else "http")
