"""Certificates that nobody trusts, and their keys, for tests of HTTPS."""

from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

_YEARS: Final = timedelta(days=3650)
_NAME: Final = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "localhost")])


def made(directory: Path) -> Path:
    """`one` and `two` are good for years. `expired` and `early` have the key of `one`, `locked.key` has a
    passphrase, and the key of `rare` is on the curve P-521."""
    now = datetime.now(UTC)
    one = _pair(directory, "one", ec.SECP256R1(), now + _YEARS)
    _pair(directory, "two", ec.SECP256R1(), now + _YEARS)
    _pair(directory, "rare", ec.SECP521R1(), now + _YEARS)
    _certify(directory / "expired.pem", one, now - timedelta(days=1))
    _certify(directory / "early.pem", one, now + 3 * _YEARS)
    _save(directory / "locked.key", one, serialization.BestAvailableEncryption(b"a passphrase"))
    return directory


def _pair(directory: Path, name: str, curve: ec.EllipticCurve, until: datetime) -> ec.EllipticCurvePrivateKey:
    key = ec.generate_private_key(curve)
    _certify(directory / f"{name}.pem", key, until)
    _save(directory / f"{name}.key", key, serialization.NoEncryption())
    return key


def _certify(path: Path, key: ec.EllipticCurvePrivateKey, until: datetime) -> None:
    builder = x509.CertificateBuilder(_NAME, _NAME, key.public_key(), x509.random_serial_number())
    certificate = (
        builder.not_valid_before(until - 2 * _YEARS).not_valid_after(until).sign(key, hashes.SHA256())
    )
    path.write_bytes(certificate.public_bytes(serialization.Encoding.PEM))


def _save(
    path: Path, key: ec.EllipticCurvePrivateKey, encryption: serialization.KeySerializationEncryption
) -> None:
    kind = serialization.PrivateFormat.PKCS8
    path.write_bytes(key.private_bytes(serialization.Encoding.PEM, kind, encryption))
