"""Certificates with issuers, for tests of chains and for the model of Let's Encrypt."""

import time
from datetime import UTC, datetime

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

DAY_S = 86_400
PEM = serialization.Encoding.PEM


class Issued:
    """A certificate. A name with a dot is a host's, and any other is an authority's.

    Args:
        valid_s: The start and the end of the validity period, relative to now.
        public_key: The key to certify instead of a new one.
    """

    def __init__(self, name, issuer=None, valid_s=(-DAY_S, 365 * DAY_S), public_key=None):
        self.key, issuer = ec.generate_private_key(ec.SECP256R1()), issuer or self
        self.name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
        self.serial, public_key = x509.random_serial_number(), public_key or self.key.public_key()
        now = int(time.time())
        self.start, self.end = (datetime.fromtimestamp(now + it, UTC) for it in valid_s)
        self.key_id = x509.SubjectKeyIdentifier.from_public_key(public_key)
        builder = (
            x509.CertificateBuilder(issuer.name, self.name, public_key, self.serial, self.start, self.end)
            .add_extension(x509.BasicConstraints("." not in name, None), True)
            .add_extension(self.key_id, False)
            .add_extension(x509.AuthorityKeyIdentifier(issuer.key_id.digest, None, None), False)
        )
        if "." in name:
            builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), False)
        self.pem = builder.sign(issuer.key, hashes.SHA256()).public_bytes(PEM).decode()

    @property
    def key_pem(self):
        pkcs8 = serialization.PrivateFormat.PKCS8
        return self.key.private_bytes(PEM, pkcs8, serialization.NoEncryption()).decode()
