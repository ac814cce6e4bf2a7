"""The certificate authority of a managed etcd, which every host derives for itself from the key file.

Its key depends on the cluster's identity, which a key rotation keeps, and on the id of the etcd, so that the
members of a former etcd are refused. The certificates are valid at any time: every host can issue new ones,
so an expiry would protect nothing, and a wrong clock would stop the cluster.

As a program, this module reads a JSON list of the arguments of `issue`, and prints the result as JSON.
"""

import json
import sys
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

_PURPOSE: Final = "dws etcd certificate authority 1"
_P256_ORDER: Final = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
#: 64 bits more than the key has, so that the remainder has no bias (FIPS 186-5, A.2.1).
_SEED_BYTES: Final = 40
_AUTHORITY: Final = x509.Name([x509.NameAttribute(NameOID.ORGANIZATION_NAME, "dws etcd authority")])
_HOST: Final = x509.Name([x509.NameAttribute(NameOID.ORGANIZATION_NAME, "dws host")])
_SIGNS_CERTIFICATES: Final = x509.KeyUsage(
    digital_signature=False, content_commitment=False, key_encipherment=False, data_encipherment=False,
    key_agreement=False, key_cert_sign=True, crl_sign=False, encipher_only=False, decipher_only=False,
)  # fmt: skip
_SERVER_AND_CLIENT: Final = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]


def issue(identity_secret: str, etcd_id: str, address: str) -> tuple[str, str]:
    """Return two PEM texts: the authority's certificate, and a certificate for `address` with its key."""
    seed = blake3(f"{identity_secret} {etcd_id}".encode(), derive_key_context=_PURPOSE).digest(_SEED_BYTES)
    signer = ec.derive_private_key(int.from_bytes(seed) % (_P256_ORDER - 1) + 1, ec.SECP256R1())
    authority = (
        _certificate(_AUTHORITY, signer)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_SIGNS_CERTIFICATES, critical=True)
        .sign(signer, SHA256())
    )
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.IPAddress(ip_address(address)) if is_ip(address) else x509.DNSName(address)
    signer_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key())
    host = (
        _certificate(_HOST, key)
        .add_extension(x509.SubjectAlternativeName([name]), critical=False)
        .add_extension(x509.ExtendedKeyUsage(_SERVER_AND_CLIENT), critical=False)
        .add_extension(signer_id, critical=False)
        .sign(signer, SHA256())
    )
    key_pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return authority.public_bytes(Encoding.PEM).decode(), (host.public_bytes(Encoding.PEM) + key_pem).decode()


def _certificate(subject: x509.Name, key: ec.EllipticCurvePrivateKey) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder(_AUTHORITY, subject, key.public_key(), x509.random_serial_number())
        .not_valid_before(datetime(1970, 1, 1, tzinfo=UTC))
        .not_valid_after(datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


if __name__ == "__main__":
    json.dump(issue(*json.load(sys.stdin)), sys.stdout)
