"""Loading and validating HTTPS certificates, detecting their renewal and warning before they expire."""

import binascii
import logging
import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from msgspec import Struct

from dws.errors import ConfigError
from patterns.address import Address

_Stamp = tuple[tuple[int, int, int], ...]

#: OpenSSL's error reasons for a private key that does not match the certificate.
_KEY_MISMATCH: Final = ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED")


#: Key types that OpenSSL supports but Chromium does not, by their DER object identifiers.
_UNSUPPORTED_KEYS: Final = {bytes.fromhex("06052b81040023"): "P-521", bytes.fromhex("06032b6571"): "Ed448"}

#: OpenSSL's X509_V_FLAG_NO_CHECK_TIME, which Python does not expose.
_NO_CHECK_TIME: Final = 0x200000
#: certbot renews 30 days before expiry, so by this time renewal has been failing for over a week.
_WARN_BEFORE: Final = timedelta(days=21)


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
        chain, key = _read(self.cert), _read(self.key)
        for path, text, marker in (
            (self.cert, chain, "CERTIFICATE-----"),
            (self.key, key, "PRIVATE KEY-----"),
        ):
            if marker not in text:
                raise ConfigError(f"{path} contains no PEM {marker.rstrip('-').lower()}, which HTTPS needs")
        if "ENCRYPTED" in key:
            raise ConfigError(f"the private key in {self.key} is encrypted; remove its passphrase")
        if kind := _unsupported_key_type(key):
            raise ConfigError(f"unsupported key type {kind} in {self.key}; use P-256 or RSA")
        server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        server.options |= ssl.OP_NO_RENEGOTIATION
        server.set_alpn_protocols(["http/1.1"])
        client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        client.check_hostname = False
        # Do not verify the issuer. Browsers decide whether they trust it.
        client.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN | _NO_CHECK_TIME
        try:
            server.load_cert_chain(self.cert, self.key, password="")
            client.load_verify_locations(cadata=chain)
            begins, expiry = _validity(server, client)
        except ssl.SSLCertVerificationError as error:
            raise ConfigError(f"{self.cert}: {error.verify_message}") from None
        except OSError as error:
            if isinstance(error, ssl.SSLError) and error.reason in _KEY_MISMATCH:
                raise ConfigError(f"{self.key} does not match the certificate in {self.cert}") from None
            raise ConfigError(f"{self.cert} and {self.key} cannot be used for HTTPS: {error}") from None
        if begins > datetime.now(UTC):
            raise ConfigError(f"{self.cert}: certificate is not yet valid")
        return server, expiry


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


def _unsupported_key_type(key: str) -> str:
    """Return the algorithm name of a PEM private key if browsers do not support it, otherwise ""."""
    try:
        der = binascii.a2b_base64(key.partition("PRIVATE KEY-----")[2].partition("-----END")[0])
    except binascii.Error:
        return ""  # OpenSSL reports a corrupt key
    return next((kind for oid, kind in _UNSUPPORTED_KEYS.items() if oid in der), "")


def certificate_of(cert: Path | None, key: Path | None) -> Certificate | None:
    """Return the certificate for the TLS options, or None if HTTPS is not configured."""
    if cert is None and key is None:
        return None
    if cert is None or key is None:
        raise ConfigError("HTTPS requires both --tls-cert and --tls-key")
    return Certificate(cert, key)


def url_of(host: str, port: int, certificate: Certificate | None) -> str:
    return Address(host, port).url("http" if certificate is None else "https")


def _read(path: Path) -> str:
    try:
        return path.read_text("ascii", "replace")
    except PermissionError:
        raise ConfigError(f"cannot read {path}, which HTTPS needs: permission denied") from None
    except OSError as error:
        raise ConfigError(f"cannot read {path}, which HTTPS needs: {error.strerror}") from None


def _validity(server: ssl.SSLContext, client: ssl.SSLContext) -> tuple[datetime, datetime]:
    """Return the certificate's validity period. Python exposes it only after a TLS handshake, run here."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    peers = [
        client.wrap_bio(to_client, to_server),
        server.wrap_bio(to_server, to_client, server_side=True),
    ]
    waiting = list(peers)
    while waiting:
        for peer in list(waiting):
            try:
                peer.do_handshake()
                waiting.remove(peer)
            except ssl.SSLWantReadError:
                pass
    info = peers[0].getpeercert() or {}
    first_s, last_s = (ssl.cert_time_to_seconds(str(info[field])) for field in ("notBefore", "notAfter"))
    return datetime.fromtimestamp(first_s, UTC), datetime.fromtimestamp(last_s, UTC)
