"""Proxies share domains with sites and passwords, and take none of them silently."""

import pytest

from dws.errors import BadName, Refused
from dws.protocol.limits import PROXIES_MAX
from dws.tenancy import proxy_domains
from dws.tenancy.passwords import password_infos, protected_prefixes
from dws.tenancy.records import Bucket, Domain, Proxy, SitePassword
from dws.tenancy.records.proxies import domain_scope
from tests.tenancy.test_config import config_of

GIT, SHOP = Domain("git.test", is_for_proxies=True), Domain("shop.test", "/shop/")
CONFIG = config_of(
    GIT, Proxy("git.test"), SHOP, Proxy("shop.test", "/api"), SitePassword("/shop/members/", "ann"),
    Domain("api.test", is_for_proxies=True), Proxy("api.test", "/v1"), Domain("blog.test", "/blog/"),
    Domain("old.test", redirect_to="https://shop.test"), Domain("*.sites.test", "/any/"),
    Domain("*.apps.test", is_for_proxies=True), Proxy("*.apps.test"), Domain("*.previews.test"),
    SitePassword(domain_scope("gone.test", "/admin"), "bob"), SitePassword(domain_scope("blog.test"), "bob"),
)  # fmt: skip


@pytest.mark.parametrize(
    ("host", "path", "target"),
    [
        ("new.test", "/api", "proxies"),
        ("git.test", "/api", "proxies"),
        ("api.test", "", "proxies"),
        ("blog.test", "/api", "/blog/"),
        ("a.sites.test", "", "proxies"),
    ],
)
def test_proxy_gets_a_domain(host, path, target):
    domain = proxy_domains.domain_for(CONFIG, Proxy(host, path))
    assert (domain.host, domain.target) == (host, target)


@pytest.mark.parametrize(
    ("host", "path", "remedy"),
    [
        ("shop.test", "", "dws domain rm shop.test`, which also removes the proxies shop.test/api. The pass"),
        ("old.test", "/api", "dws domain rm old.test"),
        ("*.previews.test", "", "leads to previews"),
        ("a.sites.test", "/api", "dws domain add a.sites.test --to /any/"),
        ("a.apps.test", "/api", "dws proxy add a.apps.test UPSTREAM"),
    ],
)
def test_proxy_that_would_displace_something_is_refused(host, path, remedy):
    with pytest.raises(Refused, match=remedy):
        proxy_domains.domain_for(CONFIG, Proxy(host, path))


def test_number_of_proxies_is_limited():
    config = config_of(GIT, *(Proxy("git.test", f"/{number}") for number in range(PROXIES_MAX)))
    with pytest.raises(Refused, match=f"limit: {PROXIES_MAX}"):
        proxy_domains.domain_for(config, Proxy("new.test"))


def test_domain_gets_no_folder_that_a_proxy_hides_or_that_ends_a_password():
    proxy_domains.check_may_get_folder(CONFIG, "api.test", "/docs/")
    for host, remedy in (("git.test", "dws proxy rm"), ("gone.test", "dws password rm")):
        with pytest.raises(Refused, match=remedy):
            proxy_domains.check_may_get_folder(CONFIG, host, "/docs/")


@pytest.mark.parametrize("to", ["localhost:3000", ":3000", "http://10.0.0.7", "unix:/run/app.sock"])
def test_address_in_place_of_a_folder_points_to_the_proxy_command(to):
    proxy_domains.check_no_upstream("git.test", "/at/12:30")
    proxy_domains.check_no_upstream("git.test", "s3://shop")
    with pytest.raises(BadName, match=f"`dws proxy add git.test {to}`"):
        proxy_domains.check_no_upstream("git.test", to)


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
        ("old.test/a", "/old.test/a/", ""),
        ("shop", "/shop/", ""),
    ],
)
def test_password_target_means_a_domain_only_if_that_has_proxies(text, for_set, for_removal):
    assert proxy_domains.resolved_prefix(CONFIG, text) == for_set
    assert proxy_domains.resolved_prefix(CONFIG, text, is_removal=True) == (for_removal or for_set)


def test_passwords_of_a_domain_cannot_be_named_as_a_folder():
    with pytest.raises(BadName):
        proxy_domains.resolved_prefix(CONFIG, domain_scope("git.test"))
    infos = password_infos(CONFIG)
    assert [it.prefix for it in infos] == ["/shop/members/", "blog.test/", "gone.test/admin/"]
    assert protected_prefixes(infos) == protected_prefixes(CONFIG.in_use(SitePassword)) == ["/shop/members/"]


@pytest.mark.parametrize(
    ("domain", "path", "others", "prefixes"),
    [
        (GIT, "/api", [], [domain_scope("git.test", "/api"), domain_scope("git.test", "/b")]),
        (GIT, "/api", [GIT], [domain_scope("git.test", "/api")]),
        (GIT, "", [SitePassword(domain_scope("git.test", "/api"), "bob")], [domain_scope("git.test", "/b")]),
        (GIT, "", [Bucket("git.test"), SitePassword("/", "bob")], []),
        (SHOP, "/api", [SHOP], ["/shop/api/"]),
    ],
)
def test_password_that_was_set_before_the_proxy_protects_it(domain, path, others, prefixes):
    early = (SitePassword(f"/{domain.host}/{folder}/", "ann", scrypt=b"hash") for folder in ("api", "b"))
    copies = list(proxy_domains.early_passwords(config_of(*early, *others), domain, Proxy(domain.host, path)))
    assert [(it.prefix, it.scrypt) for it in copies] == [(it, b"hash") for it in prefixes]
