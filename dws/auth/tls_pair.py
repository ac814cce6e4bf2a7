"""A TLS certificate chain with its private key: reading, validating and loading it into OpenSSL."""

import binascii
import os
import re
import ssl
from pathlib import Path
from typing import Final, Self, cast

from msgspec import Struct

from dws.errors import ConfigError
from dws.limits import MIB

#: OpenSSL's error reasons for a private key that does not match the certificate.
_KEY_MISMATCH: Final = ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED")
#: Key types that OpenSSL supports but Chromium does not, by their DER object identifiers.
_UNSUPPORTED_KEYS: Final = {bytes.fromhex("06052b81040023"): "P-521", bytes.fromhex("06032b6571"): "Ed448"}
#: OpenSSL's X509_V_FLAG_NO_CHECK_TIME, which Python does not expose.
_NO_CHECK_TIME: Final = 0x200000
_FILE_MAX_BYTES: Final = MIB

_Fields = tuple[tuple[str, str], ...]


class CertificateDetails(Struct, frozen=True):
    """A certificate's validity period as Unix times, its issuer's name, and the DNS names that it covers."""

    not_before: float
    not_after: float
    issuer: str
    names: tuple[str, ...]
    lacks_chain: bool
    """True if the certificate stands alone, although it is not self-signed."""


class TlsPair:
    """A PEM certificate chain and its unencrypted PEM key. Every method raises ConfigError with the cause.

    `chain` keeps only the certificates, so it is safe to publish even if the file also held the key.

    Args:
        chain_source: Where the chain came from, for error messages. Likewise `key_source`.
    """

    def __init__(
        self, chain: str, key: str, chain_source: str = "the chain", key_source: str = "the key"
    ) -> None:
        self.chain = _pem_blocks(chain, "CERTIFICATE", chain_source)
        self.key = _pem_blocks(key, "PRIVATE KEY", key_source)
        if "ENCRYPTED" in self.key:
            raise ConfigError(f"the private key in {key_source} is encrypted; remove its passphrase")
        if kind := _unsupported_key_type(self.key):
            raise ConfigError(f"unsupported key type {kind} in {key_source}; use P-256 or RSA")
        self._count = self.chain.count("-----BEGIN")
        self._chain_source = chain_source
        self._key_source = key_source

    @classmethod
    def read(cls, chain: Path, key: Path) -> Self:
        return cls(_read(chain), _read(key), str(chain), str(key))

    def context(self) -> ssl.SSLContext:
        """Return a server context that presents this certificate."""
        context = server_context()
        # Python loads keys only from files, and this key must not reach a disk.
        with os.fdopen(os.memfd_create("tls"), "w", encoding="ascii", errors="replace") as file:
            file.write(self.chain + self.key)
            file.flush()
            try:
                context.load_cert_chain(f"/proc/self/fd/{file.fileno()}", password="")
            except OSError as error:
                raise self._unusable(error) from None
        return context

    def check(self, now: float) -> CertificateDetails:
        """Return the details, or raise if the certificate is not yet valid. An expired one is accepted."""
        details = self.details()
        if details.not_before > now:
            raise ConfigError(f"{self._chain_source}: certificate is not yet valid")
        return details

    def details(self) -> CertificateDetails:
        """Return the first certificate's details. Python exposes them only after a handshake, run here."""
        server, client = self.context(), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        client.check_hostname = False
        # Do not verify the issuer. Browsers decide whether they trust it.
        client.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN | _NO_CHECK_TIME
        try:
            client.load_verify_locations(cadata=self.chain)
            info = _handshake(server, client).getpeercert() or {}
        except ssl.SSLCertVerificationError as error:
            raise ConfigError(f"{self._chain_source}: {error.verify_message}") from None
        except OSError as error:
            raise self._unusable(error) from None
        begins, ends = (ssl.cert_time_to_seconds(str(info[field])) for field in ("notBefore", "notAfter"))
        issuer = dict(field for part in cast(tuple[_Fields, ...], info["issuer"]) for field in part)
        names = cast(_Fields, info.get("subjectAltName", ()))
        return CertificateDetails(
            begins, ends, issuer.get("organizationName") or issuer.get("commonName", ""),
            tuple(name.lower() for kind, name in names if kind == "DNS"),
            self._count == 1 and info["issuer"] != info["subject"],
        )  # fmt: skip

    def _unusable(self, error: OSError) -> ConfigError:
        chain, key = self._chain_source, self._key_source
        if isinstance(error, ssl.SSLError) and error.reason in _KEY_MISMATCH:
            hint = "; the host's own certificate must come first in that file" if self._count > 1 else ""
            return ConfigError(f"{key} does not match the certificate in {chain}{hint}")
        return ConfigError(f"{chain} and {key} cannot be used for HTTPS: {error}")


def server_context() -> ssl.SSLContext:
    """Return a context with the TLS settings of every dws server, and no certificate yet."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.set_alpn_protocols(["http/1.1"])
    return context


def _read(path: Path) -> str:
    try:
        with path.open("rb") as file:
            data = file.read(_FILE_MAX_BYTES + 1)
    except PermissionError:
        raise ConfigError(f"cannot read {path}, which HTTPS needs: permission denied") from None
    except OSError as error:
        raise ConfigError(f"cannot read {path}, which HTTPS needs: {error.strerror}") from None
    if len(data) > _FILE_MAX_BYTES:
        raise ConfigError(f"{path} is too large for a PEM file (limit: {_FILE_MAX_BYTES:,} bytes)")
    # Windows PowerShell saves redirected output as UTF-16.
    return data.decode("utf-16" if data.startswith((b"\xff\xfe", b"\xfe\xff")) else "ascii", "replace")


def _pem_blocks(text: str, kind: str, source: str) -> str:
    """Return the PEM blocks whose label ends with `kind`, without any text, indentation or blank lines."""
    pattern = rf"-----BEGIN [A-Z0-9 ]*{kind}-----(?:(?!-----)[\s -~])*-----END [A-Z0-9 ]*{kind}-----"
    blocks = re.findall(pattern, text, re.ASCII)
    if not blocks:
        is_pem = "-----BEGIN" in text
        hint = "check which file is which" if is_pem else "convert a DER or PKCS #12 file with openssl"
        raise ConfigError(f"{source} contains no PEM {kind.lower()}, which HTTPS needs; {hint}")
    if kind == "CERTIFICATE" and len(blocks) < len(re.findall(rf"BEGIN [A-Z0-9 ]*{kind}-", text)):
        raise ConfigError(f"{source} cannot be used for HTTPS: one of its certificates is incomplete")
    return "".join(f"{line.strip()}\n" for block in blocks for line in block.splitlines() if line.strip())


def _unsupported_key_type(key: str) -> str:
    """Return the algorithm name of a PEM private key if browsers do not support it, otherwise ""."""
    try:
        der = binascii.a2b_base64(key.partition("PRIVATE KEY-----")[2].partition("-----END")[0])
    except binascii.Error:
        return ""  # OpenSSL reports a corrupt key
    return next((kind for oid, kind in _UNSUPPORTED_KEYS.items() if oid in der), "")


def _handshake(server: ssl.SSLContext, client: ssl.SSLContext) -> ssl.SSLObject:
    """Run a TLS handshake in memory, and return the client's end of it."""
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
    return peers[0]
