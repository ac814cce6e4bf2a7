"""Proxies share domains with sites and passwords, and take none of them silently."""

import pytest

from dws.errors import BadName, Refused
from dws.sdk.password_review import is_typo
from dws.tenancy import proxies
from dws.tenancy.passwords import password_infos, protected_prefixes
from dws.tenancy.records import Domain, Proxy, SitePassword
from dws.tenancy.records.proxies import domain_scope
from tests.tenancy.test_config import config_of

GIT, SHOP = Domain("git.test", is_for_proxies=True), Domain("shop.test", "/shop/")
CONFIG = config_of(
    GIT, Proxy("git.test"), SHOP, Proxy("shop.test", "/api"), SitePassword("/shop/members/", "ann"),
    Domain("api.test", is_for_proxies=True), Proxy("api.test", "/v1"), Domain("blog.test", "/blog/"),
    Domain("old.test", redirect_to="https://shop.test"), Domain("*.sites.test", "/any/"),
    Domain("*.apps.test", is_for_proxies=True), Proxy("*.apps.test"), Domain("*.previews.test"),
    SitePassword(domain_scope("gone.test", "/admin"), "bob"), SitePassword(domain_scope("blog.test"), "bob"),
    Domain("loop.test", redirect_to="https://loop.test/a"), Domain("dotted.test", "/dotted.test/public/"),
)  # fmt: skip


@pytest.mark.parametrize(
    ("host", "path", "target"),
    [
        ("new.test", "/api", "proxies"),
        ("git.test", "/api", "proxies"),
        ("api.test", "", "proxies"),
        ("blog.test", "/api", "/blog/"),
        ("a.sites.test", "", "proxies"),
        ("shop.test", "", "/shop/"),
    ],
)
def test_proxy_gets_a_domain(host, path, target):
    domain = proxies.domain_for(CONFIG, Proxy(host, path))
    assert (domain.host, domain.target) == (host, target)


@pytest.mark.parametrize(
    ("host", "path", "remedy"),
    [
        ("old.test", "/api", "dws domain rm old.test"),
        ("*.previews.test", "", "leads to previews"),
        ("a.sites.test", "/api", "dws domain add a.sites.test --to /any/"),
        ("a.apps.test", "/api", "dws proxy add a.apps.test UPSTREAM"),
    ],
)
def test_proxy_that_would_displace_something_is_refused(host, path, remedy):
    with pytest.raises(Refused, match=remedy):
        proxies.domain_for(CONFIG, Proxy(host, path))


@pytest.mark.parametrize("to", ["localhost:3000", ":3000", "http://10.0.0.7", "unix:/run/app.sock"])
def test_address_in_place_of_a_folder_points_to_the_proxy_command(to):
    proxies.check_no_upstream("git.test", "/at/12:30")
    proxies.check_no_upstream("git.test", "s3://shop")
    with pytest.raises(BadName, match=f"`dws proxy add git.test {to}`"):
        proxies.check_no_upstream("git.test", to)


@pytest.mark.parametrize(
    ("text", "for_set", "for_removal"),
    [
        ("git.test", domain_scope("git.test"), ""),
        ("https://GIT.test/admin/", domain_scope("git.test", "/admin"), ""),
        ("shop.test/api", "/shop/api/", ""),
        ("gone.test/admin", domain_scope("gone.test", "/admin"), ""),
        ("blog.test", "/blog/", domain_scope("blog.test")),
        ("/git.test", "/git.test/", ""),
        ("s3://git.test", "/git.test/", ""),
        ("old.test/a", "/shop/a/", ""),
        ("Blog.Test./a b", "/blog/a b/", ""),
        ("HTTPS://blog.test:8443/caf%C3%A9/?page=2#top", "/blog/café/", ""),
        ("blog.test/a/*", "/blog/a/", ""),
        ("*.sites.test/a", "/any/a/", ""),
        ("https://dotted.test/a", "/dotted.test/public/a/", ""),
        ("https://Later.test/a", "/later.test/a/", ""),
        ("loop.test", "/loop.test/", ""),
        ("shop", "/shop/", ""),
    ],
)
def test_password_target_is_a_folder_or_an_address(text, for_set, for_removal):
    assert proxies.resolved_prefix(CONFIG, text) == for_set
    assert proxies.resolved_prefix(CONFIG, text, is_removal=True) == (for_removal or for_set)


def test_passwords_of_a_domain_cannot_be_named_as_a_folder():
    with pytest.raises(BadName):
        proxies.resolved_prefix(CONFIG, domain_scope("git.test"))
    infos = password_infos(CONFIG)
    assert [it.prefix for it in infos] == ["/shop/members/", "blog.test/", "gone.test/admin/"]
    assert protected_prefixes(infos) == protected_prefixes(CONFIG.in_use(SitePassword)) == ["/shop/members/"]


def test_name_of_both_a_folder_and_an_address_is_refused():
    with pytest.raises(BadName, match=r"write /dotted.test/public/ or https://dotted.test/public"):
        proxies.resolved_prefix(CONFIG, "dotted.test/public")


def test_slip_of_the_hand_is_a_typo_but_a_series_of_names_is_not():
    assert all(
        is_typo("/members/", f"/{it}/") for it in ("Members", "member", "memebrs", "membors", "mmembers")
    )
    for names in (
        "shop shop2",
        "client-a client-b",
        "v1 v2",
        "git.a.org www.a.org",
        "shop shop-new",
        "ab/c abc",
    ):
        assert not is_typo(*(f"/{it}/" for it in names.split())), names
