"""A TLS certificate chain with its private key: reading, validating and loading it into OpenSSL."""

import re
import ssl
from base64 import b64decode
from pathlib import Path
from typing import Final, Self, cast

from msgspec import Struct

from dws.errors import ConfigError
from dws.primitives.pasted import decode_text
from dws.protocol.limits import MIB
from dws.runtime.files.memory_file import secret_path
from patterns.address import plain_host

_FILE_MAX_BYTES: Final = MIB
#: OpenSSL's error reasons for a private key that does not match the certificate.
_KEY_MISMATCH: Final = ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED")
#: Key types that OpenSSL supports but Chromium does not, by their DER object identifiers.
_UNSUPPORTED_KEYS: Final = {bytes.fromhex("06052b81040023"): "P-521", bytes.fromhex("06032b6571"): "Ed448"}
#: OpenSSL's X509_V_FLAG_NO_CHECK_TIME, which Python does not expose.
_NO_CHECK_TIME: Final = 0x200000
#: What OpenSSL's verification errors (X509_V_ERR_…) mean for a chain whose first certificate is valid.
_CHAIN_FAULTS: Final = {
    **dict.fromkeys((2, 18, 19, 20, 21), "an intermediate certificate is missing, or is for another issuer"),
    7: "a signature is wrong, so a certificate is damaged or has another issuer",
    9: "an issuer's certificate is not yet valid",
    10: "an issuer's certificate has expired",
}

_Fields = tuple[tuple[str, str], ...]


class CertificateDetails(Struct, frozen=True):
    """A certificate's validity period as Unix times, its issuer's name, and the names that it covers."""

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
        self._certificates = list(dict.fromkeys(_pem_blocks(chain, "CERTIFICATE", chain_source)))
        self.chain = "".join(self._certificates)
        if re.search("BEGIN ENCRYPTED|Proc-Type:", key):
            raise ConfigError(f"the private key in {key_source} is encrypted; remove its passphrase")
        self.key = _pem_blocks(key, "PRIVATE KEY", key_source)[0]
        try:
            der = b64decode(self.key.split("-----")[2])
        except ValueError:
            raise ConfigError(f"{key_source} has a damaged private key; copy the file again") from None
        for oid, kind in _UNSUPPORTED_KEYS.items():
            if oid in der:
                raise ConfigError(f"unsupported key type {kind} in {key_source}; use P-256 or RSA")
        self._chain_source = chain_source
        self._key_source = key_source

    @classmethod
    def read(cls, chain: Path, key: Path) -> Self:
        return cls(_read(chain), _read(key), str(chain), str(key))

    def context(self) -> ssl.SSLContext:
        """Return a server context that presents this certificate."""
        context = server_context()
        # Python loads keys only from files, and this key must not reach a server's disk.
        with secret_path((self.chain + self.key).encode()) as path:
            try:
                context.load_cert_chain(path, password="")
            except OSError as error:
                raise self._unusable(error) from None
        return context

    def check(self, now: float) -> CertificateDetails:
        """Return the details, or raise if the certificate is not yet valid. An expired one is accepted."""
        details = self.details()
        if details.not_before > now:
            raise ConfigError(f"{self._chain_source}: certificate is not yet valid")
        return details

    def verify_chain(self) -> None:
        """Raise unless the chain leads to one of this host's trusted roots, or to its own last certificate.

        The second case admits private authorities, whose roots this host need not know.
        """
        client = _client_context()
        client.load_default_certs()
        client.load_verify_locations(cadata=self._certificates[-1])
        try:
            _handshake(self.context(), client)
        except ssl.SSLCertVerificationError as error:
            raise ConfigError(
                f"clients would reject the chain in {self._chain_source}:"
                f" {_CHAIN_FAULTS.get(error.verify_code, error.verify_message)}; use the certificate followed"
                " by its authority's current intermediate certificates, as in certbot's fullchain.pem"
            ) from None

    def details(self) -> CertificateDetails:
        """Return the first certificate's details. Python exposes them only after a handshake, run here."""
        server, client = self.context(), _client_context()
        # Do not verify the issuer. Browsers decide whether they trust it.
        client.verify_flags |= _NO_CHECK_TIME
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
            tuple(plain_host(name.lower()) for kind, name in names if kind in ("DNS", "IP Address")),
            len(self._certificates) == 1 and info["issuer"] != info["subject"],
        )  # fmt: skip

    def _unusable(self, error: OSError) -> ConfigError:
        chain, key = self._chain_source, self._key_source
        if isinstance(error, ssl.SSLError) and error.reason in _KEY_MISMATCH:
            hint = "; use the key that the certificate was ordered with"
            if len(self._certificates) > 1:
                hint += ". If this is that key, the host's own certificate must come first in its file"
            return ConfigError(f"{key} does not match the certificate in {chain}{hint}")
        return ConfigError(f"{chain} and {key} cannot be used for HTTPS: {error}")


def server_context() -> ssl.SSLContext:
    """Return a context with the TLS settings of every dws server, and no certificate yet."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.options |= ssl.OP_NO_RENEGOTIATION
    # All of Python's ciphers are strong, and a client knows which is the fastest on its hardware.
    context.options &= ~ssl.OP_CIPHER_SERVER_PREFERENCE
    context.num_tickets = 1  # each resumed session gets a new one
    return context


def _read(path: Path) -> str:
    try:
        with path.open("rb") as file:
            data = file.read(_FILE_MAX_BYTES + 1)
    except OSError as error:
        raise ConfigError(f"cannot read {path}, which HTTPS needs: {error.strerror}") from None
    if len(data) > _FILE_MAX_BYTES:
        raise ConfigError(f"{path} is too large for a PEM file (limit: {_FILE_MAX_BYTES:,} bytes)")
    return decode_text(data)


def _pem_blocks(text: str, kind: str, source: str) -> list[str]:
    """Return the blocks whose label ends with `kind`. OpenSSL checks their content when it loads them."""
    name = rf"[A-Z0-9 ]{{0,30}}{kind}(?! REQUEST)"
    blocks = re.findall(rf"-----BEGIN ({name})-----([A-Za-z0-9+/=\s]+)-----END \1-----", text)
    if len(re.findall(rf"(?:BEGIN|END)\s{name}", text)) != 2 * len(blocks):
        raise ConfigError(f"{source} has a damaged PEM {kind.lower()}; copy the original file again")
    if not blocks:
        raise ConfigError(
            f"{source} contains no PEM {kind.lower()}, which HTTPS needs; check which file is which, "
            "or convert a DER, PKCS #7 or PKCS #12 file with openssl"
        )
    lines = ((f"-----BEGIN {label}-----", *body.split(), f"-----END {label}-----") for label, body in blocks)
    return ["\n".join(it) + "\n" for it in lines]


def _client_context() -> ssl.SSLContext:
    """Return a client context that trusts nothing yet, and accepts any trusted certificate as a root."""
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    client.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return client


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
