"""Which group owns a request's account, and how an app's list of groups can change."""

from collections import Counter

import pytest

from dws.errors import BadRequest, NotConfigured, Refused
from dws.protocol.extras import pack_extra
from dws.protocol.limits import EXTRA_MAX_BYTES
from dws.protocol.messages import AppRequest
from dws.tenancy.app_groups import (
    GROUPS_MAX,
    checked_group,
    checked_hash_by,
    group_of,
    owner_of,
    ranking_of,
    with_groups,
    without_groups,
)
from dws.tenancy.records import AppGroups, extra_of, page_of
from dws.tenancy.rewriting import rewritten

#: With this many groups, a misread account almost never has the right owner.
MANY = tuple(f"g{number}" for number in range(1000))
SHOP = AppGroups("/shop/", "cookie:user", ("east", "west"))


def group_for(hash_by, text):
    """Dispatch a request that has `text` as its query, or as its header lines."""
    text = text.encode().decode("latin-1")
    headers = [tuple(line.split(":", 1)) for line in text.splitlines() if ":" in line]
    request = AppRequest(0, "GET", "http", "", "", "", "/", "" if headers else text, headers)
    return group_of(request, checked_hash_by(hash_by), MANY)


@pytest.mark.parametrize(
    ("hash_by", "text", "account"),
    [
        (" Header: X-Account ", "x-account: José ", "José"),
        ("header:x-account", "x-account:a\nx-account:a", "a"),
        ("header:x-account", "x-account:\nx-accounts:a", None),
        ("cookie:user", "cookie:superuser=b; user=a=1;User=c", "a=1"),
        ("cookie:user", 'cookie:theme=dark\ncookie:user="a+b%40c"', "a+b@c"),
        ("cookie:user", "cookie:user; x=user=a", None),
        ("query:user", "x=1&user=Jos%C3%A9+M", "José M"),
        ("query:user", "user=José%20M", "José M"),
        ("query:user[id]", "user%5Bid%5D=100%", "100%"),
        ("query:user", "user=&users=a", None),
    ],
)
def test_each_spelling_of_an_account_has_the_same_owner(hash_by, text, account):
    assert group_for(hash_by, text) == (owner_of(account.encode(), MANY) if account else "")


def ranking_for(hash_by, names, client="", query=""):
    return list(ranking_of(AppRequest(0, "GET", "http", "", client, "", "/", query, []), hash_by, names))


def test_session_keeps_its_order_of_the_other_upstreams_when_one_is_added():
    firsts = set()
    for query in (f"user={it}" for it in range(100)):
        larger = ranking_for("query:user", ("d", "c", "b", "a"), query=query)
        assert [it for it in larger if it != "d"] == ranking_for("query:user", ("a", "b", "c"), query=query)
        firsts.add(larger[0])
    assert firsts == {*"abcd"}


@pytest.mark.parametrize(
    ("hash_by", "client", "query", "session"),
    [
        ("ip", "192.0.2.7:5001", "", b"192.0.2.7"),
        ("ip", "[2001:db8::1]:0", "", b"2001:db8::1"),
        ("query:user", "", "user=&user=a&user=b", b"a"),
        ("query:user", "", "other=a", None),
    ],
)
def test_session_is_the_first_value_or_the_address_without_its_port(hash_by, client, query, session):
    assert ranking_for(hash_by, MANY, client, query)[:1] == ([owner_of(session, MANY)] if session else [])


def test_request_with_accounts_of_two_groups_is_refused():
    with pytest.raises(BadRequest, match="conflicting values for query:user"):
        group_for("query:user", "user=a&user=b")


@pytest.mark.parametrize("text", ["", "user", "header:", "path:x", "header:a b", "cookie:a=b", "header:é"])
def test_invalid_hash_by_is_refused(text):
    with pytest.raises(ValueError, match="expected header:NAME"):
        checked_hash_by(text)


@pytest.mark.parametrize("text", ["", "a b", "-a", "a,b", "a" * 33])
def test_invalid_group_name_is_refused(text):
    with pytest.raises(ValueError, match="invalid group name"):
        checked_group(text)


def test_owners_never_change_between_releases():
    assert "".join(owner_of(b"%d" % it, ("a", "b", "c")) for it in range(20)) == "acacbcbcabbaacbaabcc"


def test_new_group_takes_only_its_share():
    larger = with_groups(SHOP, SHOP.hash_by, {"north"})
    owners = [(owner_of(b"%d" % it, SHOP.groups), owner_of(b"%d" % it, larger.groups)) for it in range(3000)]
    assert Counter(new for old, new in owners if old != new) == {"north": pytest.approx(1000, rel=0.1)}


def test_hash_by_can_change_only_after_the_last_group_is_removed():
    with pytest.raises(Refused, match="dispatched by cookie:user"):
        with_groups(without_groups(SHOP, {"east"}, 1.0), "query:user", {"east"})
    emptied = without_groups(SHOP, {"east", "west"}, 1.0)
    assert with_groups(emptied, "query:user", {"east"}) == AppGroups("/shop/", "query:user", ("east",))


def test_unknown_group_cannot_be_removed():
    with pytest.raises(NotConfigured, match="no group north"):
        without_groups(SHOP, {"east", "north"}, 1.0)


def test_largest_list_of_groups_fits_in_a_record():
    app = AppGroups(f"/{'p' * 400}/")
    for number in range(200):
        if len(app.groups) == GROUPS_MAX:
            app = without_groups(app, {app.groups[0]}, 1.0)
        app = with_groups(app, f"header:{'h' * 100}", {f"{number:032}"})
    assert len(pack_extra(rewritten(page_of(app), {}, extra_of(app), app))) <= EXTRA_MAX_BYTES
    with pytest.raises(Refused, match="limit: 64"):
        with_groups(app, app.hash_by, {"more"})
