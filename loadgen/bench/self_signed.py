"""Certificates that nobody trusts, for benchmarks and tests of HTTPS."""

from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path


def self_signed(path: Path, *names: str, starts_in_days: float = -1, days: float = 90) -> tuple[Path, Path]:
    """Write a certificate for these names or addresses, and its key. Return the paths of both."""
    # Imported here, because the other benchmarks work without the `http` extra.
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, f"Test {path.name}")])
    start = datetime.now(UTC) + timedelta(days=starts_in_days)
    alternatives = [x509.IPAddress(ip_address(it)) if it[-1].isdigit() else x509.DNSName(it) for it in names]
    certificate = (
        x509.CertificateBuilder(subject, subject, key.public_key(), x509.random_serial_number())
        .not_valid_before(start)
        .not_valid_after(start + timedelta(days=days))
        .add_extension(x509.SubjectAlternativeName(alternatives), critical=False)
        .sign(key, hashes.SHA256())
    )
    chain, key_file = Path(f"{path}.pem"), Path(f"{path}.key")
    chain.write_bytes(certificate.public_bytes(serialization.Encoding.PEM))
    pem, pkcs8 = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    key_file.write_bytes(key.private_bytes(pem, pkcs8, serialization.NoEncryption()))
    return chain, key_file
