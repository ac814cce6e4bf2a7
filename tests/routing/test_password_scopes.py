"""The addresses that listings show for a password."""

import pytest
from msgspec.structs import replace

from dws.routing.password_scopes import rule_passwords, with_addresses
from dws.routing.survey import Survey
from dws.tenancy.passwords import PasswordInfo
from dws.tenancy.records import Domain, Rule, SitePassword
from dws.tenancy.records.proxies import domain_scope
from tests.tenancy.test_config import config_of

GIT, SHOP = Domain("git.test", is_for_proxies=True), Domain("shop.test", "/shop/")
HOOK = Rule(path="/hook/*", no_password=True)


def addresses(prefix, *domains):
    record = SitePassword(prefix, "ann")
    info = with_addresses(Survey(config_of(*domains, record)), PasswordInfo.of(record))
    return info.urls, info.exempt


@pytest.mark.parametrize(("prefix", "urls"), [
    ("/shop/a/b/", ("inner.test/b/", "shop.test/a/b/")), ("/shop/", ("inner.test/", "shop.test/")),
    ("/", ("git.test/", "inner.test/", "shop.test/")), (domain_scope("git.test", "/a"), ("git.test/a/",)),
    ("/shopping/", ()), (domain_scope("shop.test"), ()),
])  # fmt: skip
def test_password_lists_the_addresses_that_it_covers(prefix, urls):
    assert addresses(prefix, GIT, SHOP, Domain("inner.test", "/shop/a/")) == (urls, ())


@pytest.mark.parametrize(("prefix", "rule", "urls", "exempt"), [
    ("/shop/", HOOK, ("shop.test/",), ("shop.test/hook/*",)),
    ("/shop/", replace(HOOK, methods=("POST",)), ("shop.test/",), ("shop.test/hook/*",)),
    ("/shop/", replace(HOOK, match_headers={"x-token": "a"}), ("shop.test/",), ("shop.test/hook/*",)),
    ("/shop/hook/", HOOK, (), ("shop.test/hook/*",)),
    ("/shop/hook/admin/", HOOK, ("shop.test/hook/admin/",), ()),
    ("/shop/staff/", HOOK, ("shop.test/staff/",), ()),
])  # fmt: skip
def test_exempt_path_is_not_listed_as_protected(prefix, rule, urls, exempt):
    assert addresses(prefix, replace(SHOP, rules=(rule,))) == (urls, exempt)


def test_password_of_a_rule_is_listed_with_its_exemptions():
    rule = Rule(passwords={"ann": "$2a$04$" + "." * 53}, except_paths=("/logo.png",))
    [info] = rule_passwords(Survey(config_of(replace(SHOP, rules=(HOOK, rule)))))
    assert (info.prefix, info.user, info.urls) == ("shop.test/*", "ann", ("shop.test/",))
    assert info.exempt == ("shop.test/hook/*", "shop.test/logo.png")
