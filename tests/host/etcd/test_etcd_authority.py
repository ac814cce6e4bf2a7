"""Which hosts trust each other's certificates for etcd."""

from datetime import datetime
from ipaddress import ip_address

import pytest
from cryptography import x509
from cryptography.x509.verification import PolicyBuilder, Store, VerificationError

from dws.host.etcd.authority import issue


def verify(secret: str, etcd_id: str, year: int) -> None:
    """Verify a certificate from these inputs as another host would."""
    authority = x509.load_pem_x509_certificate(issue("secret", "first", "192.0.2.1")[0].encode())
    host = x509.load_pem_x509_certificate(issue(secret, etcd_id, "2001:db8::2")[1].encode())
    policy = PolicyBuilder().store(Store([authority])).time(datetime(year, 1, 1))
    policy.build_server_verifier(x509.IPAddress(ip_address("2001:db8::2"))).verify(host, [])


@pytest.mark.parametrize("year", [1970, 2500])
def test_etcd_certificates_are_valid_regardless_of_the_clock(year: int) -> None:
    verify("secret", "first", year)


@pytest.mark.parametrize(("secret", "etcd_id"), [("other", "first"), ("secret", "second")])
def test_other_cluster_and_other_etcd_are_not_trusted(secret: str, etcd_id: str) -> None:
    with pytest.raises(VerificationError):
        verify(secret, etcd_id, 2030)
