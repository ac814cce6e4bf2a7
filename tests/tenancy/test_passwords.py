"""Which password setting applies, which values it accepts, and how a gateway verifies it."""

import asyncio
from base64 import b64encode
from functools import partial
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from dws.access.basic_auth import AuthRule, _digest
from dws.access.password_settings import setting_for
from dws.access.visitors import address_of
from dws.backup.restore_guards import GuardCheck
from dws.backup.restore_plan import RestoreJob
from dws.errors import BadName, BadRequest
from dws.primitives.cache import Cache
from dws.protocol.limits import MIB
from dws.tenancy.config import ClusterConfig
from dws.tenancy.passwords import checked_password, checked_prefix, checked_user, hash_password, matches
from dws.tenancy.records import Bucket, Identity, Lineage, SitePassword
from dws.web.proxy.guard_checks import WAITING_MAX, PasswordChecks
from dws.web.server.headers import HttpError
from tests.tenancy.test_config import stored


def config_of(*passwords):
    return ClusterConfig(map(stored, passwords))


CONFIG = config_of(
    SitePassword("/", "agency", previews=True),
    SitePassword("/shop/", "ann"),
    SitePassword("/shop/", "reviewer", previews=True),
    SitePassword("/shop/team/", "bob"),
    SitePassword("/blog/plan/", "cy"),
    SitePassword("/blog/", "gone", removed_at=1.0),
)


@pytest.mark.parametrize(
    ("name", "live", "in_preview"),
    [
        ("/", "", "agency"),
        ("/shop", "ann", "reviewer"),
        ("/shop/", "ann", "reviewer"),
        ("/shop/teams/a", "ann", "reviewer"),
        ("/shop/team/a", "bob", "bob"),
        ("/shop//team//a", "bob", "bob"),
        pytest.param("/shop/team" + "/a" * 20_000, "bob", "bob", id="long"),
        ("/shop.html", "", "agency"),
        ("/shop-2/a", "", "agency"),
        ("/blog/a", "", "agency"),
        ("/blog/plan.html.br", "cy", "cy"),
    ],
)
def test_longest_prefix_decides(name, live, in_preview):
    settings = [setting_for(CONFIG, name, is_preview) for is_preview in (False, True)]
    assert ["".join(it.users) if it else "" for it in settings] == [live, in_preview]


@pytest.mark.parametrize(
    ("bucket", "hashes"),
    [
        (Bucket("shop", removed_at=2.0).retired(), {"old": b"", "new": b"x"}),
        (Bucket("shop", lineage=Lineage(Identity(2.0))), {"new": b"x"}),
    ],
)
def test_password_of_a_removed_bucket_opens_nothing_until_it_is_reopened(bucket, hashes):
    users = [SitePassword("/shop/", user, scrypt=b"x", set_at=at) for user, at in (("old", 1), ("new", 2))]
    for state, expected in (bucket, hashes), (bucket.reopened(), {"old": b"x", "new": b"x"}):
        setting = setting_for(config_of(state, *users), "/shop/a")
        assert {user: it.scrypt for user, it in setting.users.items()} == expected


@pytest.mark.parametrize("prefix", ["/", "/shop/ü b/"])
def test_unreadable_record_lets_nobody_in(prefix):
    record = stored(SitePassword(prefix, "a/b", scrypt=hash_password("", b"")))
    for page, is_open in (record, True), (replace(record, packed_extra=b""), False):
        assert matches(setting_for(ClusterConfig([page]), f"{prefix}a").users["a/b"], "") == is_open


@pytest.mark.parametrize(
    ("check", "text", "cause"),
    [
        (checked_user, "ann:secret", "colon"),
        (checked_user, " ", "empty"),
        (checked_password, "secret ", "space"),
        (checked_password, "secret\nsecret", "one line"),
        (checked_password, "secret\udcff", "UTF-8"),
        (checked_password, "secret" * 200, "too long"),
        (checked_prefix, "/shop/*", "leave out"),
        (checked_prefix, "https://shop.test/a", "URL"),
        (checked_prefix, "/_dws/", "_dws"),
    ],
)
def test_invalid_value_is_refused_without_quoting_a_password(check, text, cause):
    with pytest.raises((BadName, BadRequest), match=cause) as raised:
        check(text)
    assert "secret" not in str(raised.value)


async def status_of(checks, protection, credentials, address):
    try:
        await checks.check(protection, [f"Basic {b64encode(credentials).decode()}"], address_of(address))
    except HttpError as error:
        return error.status
    return 200


@pytest.mark.parametrize(
    "protection", [setting_for(CONFIG, "/shop/"), AuthRule(frozenset({_digest("ann:right")}))]
)
def test_address_that_guesses_learns_nothing_more_and_locks_out_no_known_visitor(monkeypatch, protection):
    checks, clock = PasswordChecks(Cache(16 * MIB)), [0.0]
    monkeypatch.setattr("dws.web.proxy.guard_checks.matches", lambda _, text: text == "right")
    monkeypatch.setattr("dws.web.proxy.guard_checks.monotonic", lambda: clock[0])
    status = partial(status_of, checks, protection)

    async def visit():
        assert await status(b"ann:right", "192.0.2.1") == 200
        assert [await status(b"ann:stale", "192.0.2.2") for _ in range(30)] == [401] * 30
        for network in ("192.0.2.1", "2001:db8::{}"):
            guesses = [status(b"ann:%d" % it, network.format(it)) for it in range(22)]
            assert await asyncio.gather(*guesses) == [401] * 20 + [429] * 2
        assert await status(b"ann:right", "192.0.2.1") == await status(b"ann:right", "192.0.2.2") == 200
        assert await status(b"ann:right", "2001:db8::1") == 429
        clock[0] += 3
        assert await status(b"ann:right", "2001:db8::1") == 200

    asyncio.run(visit())


def test_guessing_is_bounded_and_delays_neither_known_visitors_nor_other_buckets(monkeypatch):
    checks, hashed = PasswordChecks(Cache(16 * MIB)), []
    monkeypatch.setattr(
        "dws.web.proxy.guard_checks.matches", lambda _, text: hashed.append(text) or "right" in text
    )

    def status(name, credentials, address="192.0.2.1"):
        return status_of(checks, setting_for(CONFIG, name), credentials, address)

    async def visit():
        assert await asyncio.gather(*[status("/shop/", b"ann:right") for _ in range(300)]) == [200] * 300
        guesses = [status("/shop/", b"ann:%d" % it, f"10.0.0.{it}") for it in range(WAITING_MAX + 1)]
        visits = status("/shop/", b"ann:right"), status("/blog/plan/", b"cy:also right")
        assert await asyncio.gather(*guesses, *visits) == [401] * WAITING_MAX + [429, 200, 200]

    asyncio.run(visit())
    assert hashed.count("right") == 1 and hashed.index("also right") <= 3


@pytest.mark.parametrize(
    ("name", "lost"),
    [
        ("/shop/a", "/shop/"),
        ("/shop/team/a", ""),
        ("/blog/a", ""),
        ("/blog/_dws-releases/state", "/"),
        ("/other/_dws-releases/state", "/"),
    ],
)
def test_restore_knows_which_pages_have_lost_their_password(name, lost):
    job = RestoreJob(Mock(stat=list), Mock(), "", Mock())
    live = config_of(SitePassword("/shop/team/", "new"))
    assert GuardCheck(job, [], CONFIG, live, live).withholds(name) == bool(lost)
    assert not lost or f"password of {lost} " in job.reporter.warn.call_args.args[0]
    assert not GuardCheck(job, [], CONFIG, CONFIG, CONFIG).withholds(name)
