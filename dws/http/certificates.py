"""The certificate that a process shows by HTTPS: whether browsers can take it, and when there is a new one.

What lives here: reading and trying the two files, and when to speak of their end. What must not:
serving with them (server.py).
"""

import binascii
import logging
import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from msgspec import Struct

from dws.errors import ConfigError

_Stamp = tuple[tuple[int, int, int], ...]

#: What OpenSSL calls a key of the same kind, and one of another.
_OTHER_KEY: Final = ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED")


#: Kinds of key that OpenSSL knows and Chromium does not, by their identifiers in DER.
_TOO_RARE: Final = {bytes.fromhex("06052b81040023"): "P-521", bytes.fromhex("06032b6571"): "Ed448"}

#: OpenSSL's X509_V_FLAG_NO_CHECK_TIME, for which Python has no name.
_NO_CHECK_TIME: Final = 0x200000
#: certbot renews 30 days before the end: by now it has failed for over a week.
_WARN_BEFORE: Final = timedelta(days=21)


class Certificate(Struct, frozen=True):
    """cert: with the chain, as certbot's fullchain.pem. key: without a passphrase. Both in PEM."""

    cert: Path
    key: Path

    def stamp(self) -> _Stamp:
        """Another one once a file was replaced; empty while one is away."""
        try:
            stats = [path.stat() for path in (self.cert, self.key)]
        except OSError:
            return ()
        return tuple((stat.st_ino, stat.st_mtime_ns, stat.st_size) for stat in stats)

    def check(self) -> datetime:
        """When it ends. Raises ConfigError if it cannot be used. One that has expired can: a web server
        that did not start for it would take its copies of pages from the whole cluster."""
        return self.load()[1]

    def load(self) -> tuple[ssl.SSLContext, datetime]:
        """What serves with it, whatever becomes of its files, and when it ends. Raises as `check`."""
        chain, key = _read(self.cert), _read(self.key)
        for path, text, wanted in (
            (self.cert, chain, "CERTIFICATE-----"),
            (self.key, key, "PRIVATE KEY-----"),
        ):
            if wanted not in text:
                raise ConfigError(f"{path} has no {wanted.rstrip('-').lower()} in PEM, which HTTPS needs")
        if "ENCRYPTED" in key:
            raise ConfigError(
                f"the key in {self.key} has a passphrase, which nobody is there to give: decrypt it"
            )
        if kind := _rare_kind(key):
            raise ConfigError(
                f"the key in {self.key} is of a kind that is not served, {kind}: take P-256 or RSA"
            )
        server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        server.options |= ssl.OP_NO_RENEGOTIATION
        server.set_alpn_protocols(["http/1.1"])
        client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        client.check_hostname = False
        # Whom it is signed by is for browsers to judge.
        client.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN | _NO_CHECK_TIME
        try:
            server.load_cert_chain(self.cert, self.key, password="")
            client.load_verify_locations(cadata=chain)
            begins, ends = _validity(server, client)
        except ssl.SSLCertVerificationError as error:
            raise ConfigError(f"{self.cert}: {error.verify_message}") from None
        except OSError as error:
            if isinstance(error, ssl.SSLError) and error.reason in _OTHER_KEY:
                raise ConfigError(f"{self.key} is not the key of the certificate in {self.cert}") from None
            raise ConfigError(f"{self.cert} and {self.key} cannot be used for HTTPS: {error}") from None
        if begins > datetime.now(UTC):
            raise ConfigError(f"{self.cert}: certificate is not yet valid")
        return server, ends


class Reminder:
    """What the log says of a certificate's end: once while that is far, and daily from weeks before."""

    def __init__(self) -> None:
        self._told: tuple[datetime, int] | None = None

    def due(self, ends: datetime, now: datetime) -> tuple[int, str] | None:
        """A level of logging and the words; None if there is nothing new."""
        left = min(ends - now, _WARN_BEFORE)
        if self._told == (ends, left.days):
            return None
        self._told = (ends, left.days)
        when = f"{ends:%Y-%m-%d %H:%M} UTC"
        if left == _WARN_BEFORE:
            return logging.INFO, f"is good until {when}"
        if left.days >= 0:
            return logging.WARNING, f"ends on {when}: renew it; new files are taken without a restart"
        return logging.ERROR, f"has expired, on {when}: browsers refuse it until it is renewed"


def _rare_kind(key: str) -> str:
    """Of a key in PEM, if it is too rare; damage is for OpenSSL to find."""
    try:
        der = binascii.a2b_base64(key.partition("PRIVATE KEY-----")[2].partition("-----END")[0])
    except binascii.Error:
        return ""
    return next((kind for oid, kind in _TOO_RARE.items() if oid in der), "")


def certificate_of(cert: Path | None, key: Path | None) -> Certificate | None:
    """None: there is to be no HTTPS."""
    if cert is None and key is None:
        return None
    if cert is None or key is None:
        raise ConfigError("HTTPS needs both, --tls-cert and --tls-key")
    return Certificate(cert, key)


def url_of(host: str, port: int, certificate: Certificate | None) -> str:
    return f"{'http' if certificate is None else 'https'}://{host}:{port}"


def _read(path: Path) -> str:
    try:
        return path.read_text("ascii", "replace")
    except PermissionError:
        raise ConfigError(f"this user may not read {path}, which HTTPS needs") from None
    except OSError as error:
        raise ConfigError(f"cannot read {path}, which HTTPS needs: {error.strerror}") from None


def _validity(server: ssl.SSLContext, client: ssl.SSLContext) -> tuple[datetime, datetime]:
    """By a handshake with oneself: Python has no other way to learn what OpenSSL thinks of a certificate."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = [
        client.wrap_bio(to_client, to_server),
        server.wrap_bio(to_server, to_client, server_side=True),
    ]
    waiting = list(ends)
    while waiting:
        for end in list(waiting):
            try:
                end.do_handshake()
                waiting.remove(end)
            except ssl.SSLWantReadError:
                pass
    shown = ends[0].getpeercert() or {}
    first_s, last_s = (ssl.cert_time_to_seconds(str(shown[field])) for field in ("notBefore", "notAfter"))
    return datetime.fromtimestamp(first_s, UTC), datetime.fromtimestamp(last_s, UTC)
