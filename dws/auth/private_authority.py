"""A certificate authority whose key is derived from a secret, so that it needs no storage of its own.

The libraries are large, so nodes import this module only in child processes.
"""

from datetime import UTC, datetime
from ipaddress import ip_address
from typing import Final

from blake3 import blake3
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from patterns.address import is_ip

#: The validity period of a certificate that never expires (RFC 5280, 4.1.2.5).
ALWAYS: Final = (datetime(1970, 1, 1, tzinfo=UTC), datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC))
_P256_ORDER: Final = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
#: 64 bits more than the key has, so that the remainder has no bias (FIPS 186-5, A.2.1).
_SEED_BYTES: Final = 40
_HOST: Final = x509.Name([x509.NameAttribute(NameOID.ORGANIZATION_NAME, "dws host")])
_SIGNS_CERTIFICATES: Final = x509.KeyUsage(
    digital_signature=False, content_commitment=False, key_encipherment=False, data_encipherment=False,
    key_agreement=False, key_cert_sign=True, crl_sign=False, encipher_only=False, decipher_only=False,
)  # fmt: skip


def new_private_key() -> str:
    """Return a random P-256 key in PEM form."""
    return _pem(ec.generate_private_key(ec.SECP256R1()))


class PrivateAuthority:
    """An authority that is the same wherever `secret` and `purpose` are. `name` is in RFC 4514's form."""

    def __init__(self, secret: str, purpose: str, name: str) -> None:
        seed = blake3(secret.encode(), derive_key_context=purpose).digest(_SEED_BYTES)
        self._key = ec.derive_private_key(int.from_bytes(seed) % (_P256_ORDER - 1) + 1, ec.SECP256R1())
        self._name = x509.Name.from_rfc4514_string(name)

    def root(self) -> str:
        """Return the root certificate in PEM form. Its bytes never change, and so neither does its hash."""
        root = (
            self._certificate(self._name, self._key, 1, ALWAYS)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(_SIGNS_CERTIFICATES, critical=True)
            .sign(self._key, SHA256(), ecdsa_deterministic=True)
        )
        return root.public_bytes(Encoding.PEM).decode()

    def issue(self, host: str, period: tuple[datetime, datetime], *, is_client: bool) -> tuple[str, str]:
        """Return a PEM certificate for a server, which may also be a client, and its new PEM key."""
        key = ec.generate_private_key(ec.SECP256R1())
        name = x509.IPAddress(ip_address(host)) if is_ip(host) else x509.DNSName(host)
        uses = [ExtendedKeyUsageOID.SERVER_AUTH, *[ExtendedKeyUsageOID.CLIENT_AUTH] * is_client]
        signer_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        certificate = (
            self._certificate(_HOST, key, x509.random_serial_number(), period)
            .add_extension(x509.SubjectAlternativeName([name]), critical=False)
            .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
            .add_extension(signer_id, critical=False)
            .sign(self._key, SHA256())
        )
        return certificate.public_bytes(Encoding.PEM).decode(), _pem(key)

    def _certificate(
        self, subject: x509.Name, key: ec.EllipticCurvePrivateKey, serial: int,
        period: tuple[datetime, datetime],
    ) -> x509.CertificateBuilder:  # fmt: skip
        return (
            x509.CertificateBuilder(self._name, subject, key.public_key(), serial)
            .not_valid_before(period[0])
            .not_valid_after(period[1])
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        )


def _pem(key: ec.EllipticCurvePrivateKey) -> str:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
