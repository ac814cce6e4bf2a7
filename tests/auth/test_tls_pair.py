"""Certificate files as people copy them, and chains that clients reject."""

import os

import pytest

from dws.auth.tls_pair import TlsPair
from dws.errors import ConfigError
from tests.web.certificates.issuing import DAY_S, Issued

ROOT = Issued("Root")
UPPER = Issued("Upper", ROOT)
ISSUER = Issued("Issuer", UPPER)
LEAF = Issued("shop.test", ISSUER)
CHAIN = LEAF.pem + ISSUER.pem


def pair_of(leaf, *others):
    return TlsPair("".join(it.pem for it in (leaf, *others)), leaf.key_pem)


def without_line(number):
    lines = CHAIN.splitlines()
    del lines[number]
    return "\n".join(lines)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
@pytest.mark.parametrize("line_end", [" ", "\r", "\r\n\r\n  "])
def test_changed_line_ends_and_encodings_are_accepted(line_end, encoding, tmp_path):
    (file := tmp_path / "pem").write_bytes((CHAIN + LEAF.key_pem).replace("\n", line_end).encode(encoding))
    pair = TlsPair.read(file, file)
    assert (pair.chain, pair.key) == (CHAIN, LEAF.key_pem)


DAMAGED_CHAINS = {
    "no BEGIN line": without_line(0),
    "lost line": without_line(3),
    "lost line of the issuer": without_line(-4),
    "no END line": without_line(-1),
    "key after a cut": without_line(-1) + "\n" + LEAF.key_pem,
    "lost character": CHAIN[:40] + CHAIN[41:],
    "HTML": CHAIN.replace("\n", "<br>"),
    "long dashes": LEAF.pem + ISSUER.pem.replace("-----", "\u2014\u2013"),
    "signing request": CHAIN.replace("CERTIFICATE", "CERTIFICATE REQUEST"),
}


@pytest.mark.parametrize("damage", DAMAGED_CHAINS)
def test_damaged_chain_is_refused(damage):
    with pytest.raises(ConfigError, match="the chain"):
        TlsPair(DAMAGED_CHAINS[damage], LEAF.key_pem).context()


def test_key_with_a_lost_character_is_refused():
    with pytest.raises(ConfigError, match="the key"):
        TlsPair(CHAIN, LEAF.key_pem[:40] + LEAF.key_pem[41:]).context()


@pytest.mark.parametrize("others", [[ISSUER], [ISSUER, UPPER, ROOT], [ROOT, UPPER, ISSUER], [LEAF, ISSUER]])
def test_a_complete_chain_is_accepted_in_any_order(others):
    pair = pair_of(LEAF, *others)
    pair.verify_chain()
    assert not pair.details().lacks_chain


@pytest.mark.parametrize("others", [[ROOT], [ISSUER, ROOT], [Issued("Issuer", UPPER)]])
def test_a_chain_with_a_gap_is_refused(others):
    with pytest.raises(ConfigError, match="an intermediate certificate is missing"):
        pair_of(LEAF, *others).verify_chain()


@pytest.mark.parametrize(
    ("issuer", "message"),
    [
        (Issued("Issuer", ROOT, (-9 * DAY_S, -DAY_S)), "has expired"),
        (Issued("Issuer", ROOT, (DAY_S, 9 * DAY_S)), "not yet valid"),
        (LEAF, "invalid CA"),
    ],
)
def test_a_chain_with_an_unusable_issuer_is_refused(issuer, message):
    with pytest.raises(ConfigError, match=message):
        pair_of(Issued("blog.test", issuer), issuer).verify_chain()


def test_an_expired_cross_signature_is_harmless_if_the_root_is_trusted(tmp_path, monkeypatch):
    cross_signed = Issued("Root", Issued("Old Root"), (-9 * DAY_S, -DAY_S), ROOT.key.public_key())
    pair = pair_of(LEAF, ISSUER, UPPER, cross_signed)
    with pytest.raises(ConfigError, match="has expired"):
        pair.verify_chain()
    (tmp_path / "roots.pem").write_text(ROOT.pem)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "roots.pem"))
    pair.verify_chain()


def test_a_key_is_loaded_on_a_python_without_memfd_create(monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    assert pair_of(LEAF).details().names == ("shop.test",)
