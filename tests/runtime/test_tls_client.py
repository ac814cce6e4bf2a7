"""Every TLS client accepts an ordinary private authority, whatever Python's defaults are."""

import ssl
from pathlib import Path

import pytest

import dws
from dws.auth.tls_pair import _handshake
from dws.runtime.tls_client import client_context
from dws.web.certificates.authority_worker import _TlsAdapter
from tests.web.certificates.issuing import Issued


def test_authority_without_optional_extensions_is_trusted_under_strict_defaults(tmp_path, monkeypatch):
    def strict_context(create=ssl.create_default_context, **options):
        context = create(**options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    def handshake(client):
        client.check_hostname = False
        return _handshake(server, client)

    monkeypatch.setattr(ssl, "create_default_context", strict_context)
    leaf = Issued("app.test", root := Issued("office"))
    (roots := tmp_path / "root.pem").write_text(root.pem)
    (pair := tmp_path / "pair.pem").write_text(leaf.pem + leaf.key_pem)
    (server := ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)).load_cert_chain(pair)
    for refusing in (strict_context(cafile=roots), client_context(ca_pem=Issued("other").pem)):
        with pytest.raises(ssl.SSLCertVerificationError):
            handshake(refusing)

    monkeypatch.setenv("SSL_CERT_FILE", str(roots))
    of_acme = _TlsAdapter(roots).poolmanager.connection_pool_kw["ssl_context"]
    for client in (client_context(), client_context(roots), client_context(ca_pem=root.pem), of_acme):
        assert handshake(client).getpeercert()["subjectAltName"] == (("DNS", "app.test"),)


def test_no_other_module_uses_the_default_context():
    sources = Path(dws.__file__).parent.rglob("*.py")
    assert [it.name for it in sources if b"create_default_context" in it.read_bytes()] == ["tls_client.py"]
