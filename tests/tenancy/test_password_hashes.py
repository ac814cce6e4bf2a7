"""Which hashes can stand for a password, and which passwords match them."""

from base64 import b64encode

import pytest

from dws.config.review import new_hash
from dws.errors import BadRequest
from dws.tenancy.passwords import checked_hash, checked_password, hash_of, matches, with_hash
from dws.tenancy.records import SitePassword, view_of

#: The hashes of "sécret" and of 100 times "x", both from libxcrypt.
HTPASSWD = "$2y$04$abcdefghijklmnopqrstuuxgaAVrATsv2cxAkEB3ENsaS.NPyRuGO"
LONG = "$2a$04$abcdefghijklmnopqrstuubzadhGtS2zEF.gu0yd0opP6cVzb.e0i"
#: The output of `caddy hash-password`.
CADDY = "$2a$14$08pu6P6Y0K6tkQkASDQ4i.IiZTbjCuZo5VFeGemMUg6xKylt7v95i"


def record_of(text):
    return with_hash(SitePassword("/shop/", "ann"), text)


@pytest.mark.parametrize(
    ("text", "hashed"),
    [(f"{CADDY}\n", CADDY), (b64encode(CADDY.encode()).decode(), CADDY), (f"ann:{HTPASSWD}\r\n", HTPASSWD)],
)
def test_hash_is_accepted_as_its_program_prints_it(text, hashed):
    assert hash_of(record_of(checked_hash(text, "ann"))) == hashed


def test_hash_matches_only_its_password_and_is_in_no_view():
    for text in (HTPASSWD, new_hash("sécret")):
        record = record_of(checked_hash(text, "ann"))
        assert hash_of(record) == text and text[-20:] not in str(view_of(record))
        assert matches(record, "sécret") and not matches(record, text)
    assert matches(record_of(LONG), "x" * 100) and not matches(record_of(LONG), "x\0")


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("ann:$apr1$salt$hunter2hunter2hunter2h", "MD5 or SHA"),
        ("{SHA}hunter2hunter2hunter2hunter=", "MD5 or SHA"),
        ("hunter2", "not a whole bcrypt hash"),
        (CADDY[7:], "single quotes"),
        (CADDY.replace("$14$", "$15$"), "cost 15"),
        (f"bob:{CADDY}", "that of the user ann"),
        (f"ann:{CADDY}\nbob:{CADDY}", "one line"),
    ],
)
def test_unusable_hash_is_refused_without_being_quoted(text, cause):
    with pytest.raises(BadRequest, match=cause) as raised:
        checked_hash(text, "ann")
    assert text[-7:] not in str(raised.value)


def test_stored_hash_with_an_excessive_cost_is_not_computed():
    assert not matches(record_of(HTPASSWD.replace("$04$", "$31$")), "sécret")


def test_hash_is_not_taken_for_a_password():
    with pytest.raises(BadRequest, match="--hash"):
        checked_password(f"ann:{CADDY}")
