"""The validation, the storage and the review of a domain's rules and aliases."""

import pytest
from msgspec.structs import replace

from dws.errors import BadRequest, Refused
from dws.routing.review import rule_hazards
from dws.routing.validation import RuleError, checked_domain
from dws.tenancy.proxies import check_names_free, served_prefix
from dws.tenancy.records import (
    Bucket,
    Domain,
    HostCertificate,
    Proxy,
    ProxyUpstream,
    Rule,
    SitePassword,
    view_of,
)
from dws.tenancy.records.domains import split_domain
from tests.tenancy.test_config import config_of

SHOP, PRIVATE = Domain("shop.test", "/shop/"), Bucket("shop", public=False)
OFFICE = Rule(path="/admin/*", allow=("10.0.0.0/8",))
OK = {"respond": 200}


def shop(*rules, **changes):
    return replace(SHOP, rules=rules, **changes)


def checked(domain, *settings, hosts=("one",)):
    return checked_domain(config_of(*settings), domain, {it: f"id-{it}" for it in hosts})


@pytest.mark.parametrize(
    ("rule", "key", "advice"),
    [
        (Rule(path="/a"), "path", "does nothing"),
        (Rule(path="a/*", **OK), "path", "start with a slash"),
        (Rule(path="/a?b=1", **OK), "path", "without a query"),
        (Rule(path="/_dws/*", **OK), "path", "reserved"),
        (Rule(path="/a/*", except_paths=("/*",), **OK), "except", "can never match"),
        (Rule(methods=("PSOT",), **OK), "methods", "did you mean POST"),
        (Rule(match_headers={"User Agent": "*"}, **OK), "match_headers", "such as User-Agent"),
        (Rule(redirect="/b", **OK), "redirect", "keep one"),
        (Rule(body="a"), "body", "add `respond`"),
        (Rule(respond=301), "respond", "use `redirect`"),
        (Rule(redirect="example.org"), "redirect", "https://"),
        (Rule(path="/a", redirect="/a"), "redirect", "to itself"),
        (Rule(path="/a", redirect="/b/:splat"), "redirect", "has none"),
        (Rule(redirect="/b", status=200), "status", "307"),
        (Rule(proxy=("a:1/x", "b:1/y")), "proxy", "same path"),
        (Rule(proxy=("a:1/:splat",)), "proxy", "plain path"),
        (Rule(proxy=("shop.test:80",)), "proxy", "the proxy itself"),
        (Rule(proxy=("a:1",), on=("two",)), "proxy", "no host named 'two'"),
        (Rule(proxy=("a:1",), strip_prefix=True), "strip_prefix", "/api/*"),
        (Rule(proxy=("a:1",), timeout="soon"), "timeout", "soon"),
        (Rule(request_headers={"X-A": "{remote_host}"}), "request_headers", "{client_ip}"),
        (Rule(response_headers={"X-A": "a\r\nb"}), "response_headers", "one line"),
        (Rule(remove_response_headers=("Content-Encoding",)), "remove_response_headers", "leave it out"),
    ],
)
def test_invalid_rule_is_named_with_its_key_and_a_fix(rule, key, advice):
    with pytest.raises(RuleError) as caught:
        checked(shop(OFFICE, rule))
    assert (caught.value.index, caught.value.key) == (1, key) and advice in caught.value.problem


@pytest.mark.parametrize(
    ("first", "second", "is_shadowed"),
    [
        ({"path": "/a/*"}, {"path": "/a/:b/c"}, True), ({"path": "/a/:b"}, {"path": "/a/*"}, False),
        ({"path": "/a"}, {"path": "/a/"}, True), ({"path": "/*.css"}, {"path": "/a/*"}, False),
        ({"methods": ("get",)}, {"methods": ("HEAD",)}, True), ({"methods": ("GET",)}, {}, False),
        ({"match_headers": {"A": "*"}}, {"match_headers": {"a": "b"}}, True),
        ({"match_headers": {"A": "*"}}, {"match_headers": {"a": False}}, False),
        ({"except_paths": ("/a/*",)}, {"path": "/a/b"}, False),
        ({"except_paths": ("/a/*",)}, {"path": "/b"}, True),
        ({"respond": 0, "redirect": "/en/:splat"}, {"path": "/en/a"}, False),
        ({"respond": 0, "path": "/a/*", "block": True}, {"path": "/a/b"}, True),
        ({"respond": 503}, {"path": "/a"}, False),
        ({"respond": 0, "path": "/a", "block": True}, {"path": "/A/b/*"}, True),
        ({"respond": 403, "path": "/a/"}, {"path": "/a/b"}, True),
        ({"respond": 403, "path": "/a"}, {"path": "/ab"}, False),
        ({"respond": 404, "path": "/"}, {"path": "/a"}, False),
        ({"path": "/a"}, {"path": "/a", "respond": 403}, False),
        ({"path": "/a/*"}, {"path": "/a", "respond": 403}, True),
        ({"path": "/a", "allow": ("10.0.0.0/8",)}, {"path": "/a/b"}, False),
    ],
)  # fmt: skip
def test_action_that_another_rule_shadows_is_refused(first, second, is_shadowed):
    domain = shop(Rule(**OK | first), Rule(**OK | second))
    if is_shadowed:
        with pytest.raises(RuleError, match=r"rule 2.*can never match, because rule 1"):
            checked(domain)
    else:
        assert len(checked(domain).rules) == 2


def test_local_upstream_keeps_its_host_when_the_cluster_grows():
    domain = shop(Rule(proxy=("localhost:8000/v1",), forward_auth="localhost:4180/auth"))
    stored = checked(domain)
    assert stored.rules[0].upstreams == (ProxyUpstream("http://localhost:8000", "id-one", "one"),)
    assert stored.rules[0].login_upstreams == (ProxyUpstream("http://localhost:4180", "id-one", "one"),)
    assert checked(domain, stored, hosts=("two", "three")) == stored


def test_long_rules_are_stored_in_parts_and_a_missing_or_stale_part_closes_the_domain():
    rules = [Rule(path=f"/blog/2019/an-old-title-{it}", redirect=f"/posts/{it}") for it in range(1000)]
    head, parts = split_domain(domain := shop(*rules[:600]))
    assert config_of(head, *parts).domains[SHOP.host] == domain
    stale = split_domain(shop(Rule(path="/blog/2018/an-old-title-0", redirect="/posts/0"), *rules[1:600]))[1]
    for found in (parts[:-1], [stale[0], *parts[1:]]):
        assert config_of(head, *found).domains[SHOP.host].rules == (Rule(block=True, status=503),)
    with pytest.raises(BadRequest, match="limit: 65,536"):
        checked(shop(Rule(body="a" * 70_000, **OK)))


def test_alias_is_served_with_its_certificate_and_belongs_to_one_domain():
    domain = checked(shop(aliases=("WWW.shop.test", "shop.test", "*.shop.example")))
    config = config_of(domain, HostCertificate("www.shop.test", for_domain=True))
    assert [config.domain_of(it) for it in ("www.shop.test", "a.shop.example")] == [domain, domain]
    assert served_prefix(config, "www.shop.test", "/admin") == "/shop/admin/"
    assert list(config.certificates) == ["www.shop.test"]
    for host, aliases in (("www.shop.test", ()), ("b.test", ("www.shop.test",)), ("b.test", ("shop.test",))):
        with pytest.raises(Refused, match="alias"):
            check_names_free(config.domains_by_name, Domain(host, "/b/", aliases=aliases))


def test_view_of_a_rule_has_no_secret():
    rule = Rule(passwords={"ann": "secret"}, request_headers={"x-key": "secret"})
    assert "secret" not in str(view_of(shop(rule)))


OTHER, WILDCARD = Domain("b.test", "/shop/"), Domain("*.shop.test", "/shop/")
LOCK, HOOK = SitePassword("/shop/", "ann"), Rule(path="/hook", no_password=True)
LIFTS, BYPASS, UPSTREAM = "lift or weaken", "their files at another", "their upstream at another"
DENIAL, APPS = Rule(path="/admin/*", respond=403), Rule(path="/:app/*", methods=("GET",), proxy=("a:1",))
API, API_GUARD = Rule(path="/api/*", proxy=("a:1",), strip_prefix=True), replace(OFFICE, path="/api/admin/*")
POST_GUARD = replace(API_GUARD, methods=("POST",))
GUARDED_APP = Domain("b.test", is_for_proxies=True, rules=(replace(OFFICE, path="/*"), Rule(proxy=("a:1",))))


@pytest.mark.parametrize(
    ("old", "new", "others", "hazard"),
    [
        (shop(), shop(OFFICE), (), ""),
        (shop(OFFICE), shop(replace(OFFICE, path="/*", allow=("10.1.0.0/16",))), (), ""),
        (shop(OFFICE), shop(Rule(path="/admin/*", block=True)), (), ""),
        (shop(Rule(rate_limit="1/s")), shop(Rule(rate_limit="9/s")), (), ""),
        (shop(Rule(path="/a", **OK)), None, (), ""),
        (shop(OFFICE), shop(), (), LIFTS),
        (shop(OFFICE), None, (), LIFTS),
        (shop(Rule(path="/a/*", respond=403)), shop(), (), LIFTS),
        (shop(Rule(path="/a/*", respond=403)), shop(Rule(path="/a/*", block=True)), (), ""),
        (shop(Rule(respond=503)), shop(), (), ""),
        (shop(OFFICE), shop(replace(OFFICE, path="/admin/a/*")), (), LIFTS),
        (shop(OFFICE), shop(replace(OFFICE, methods=("POST",))), (), LIFTS),
        (shop(OFFICE), shop(replace(OFFICE, except_paths=("/admin/a",))), (), LIFTS),
        (shop(OFFICE), shop(replace(OFFICE, allow=("10.0.0.0/8", "::/0"))), (), LIFTS),
        (shop(Rule(deny=("10.0.0.0/8",))), shop(Rule(deny=("10.0.0.1",))), (), LIFTS),
        (shop(Rule(forward_auth="a:1/auth?group=b")), shop(Rule(forward_auth="a:1/auth")), (), LIFTS),
        (shop(), shop(HOOK), (LOCK,), "need no password"),
        (shop(HOOK), shop(HOOK, OFFICE), (LOCK,), ""),
        (shop(OFFICE, aliases=("www.shop.test",)), shop(OFFICE), (WILDCARD,), "another domain"),
        (shop(OFFICE, aliases=("www.shop.test",)), shop(OFFICE), (), ""),
        (shop(), shop(OFFICE), (Bucket("shop", public=True),), BYPASS),
        (shop(), shop(replace(OFFICE, proxy=("a:1",))), (Bucket("shop", public=True),), ""),
        (shop(), shop(OFFICE), (OTHER,), BYPASS),
        (shop(), shop(OFFICE), (Domain("b.test", "/shop/admin/a/"),), BYPASS),
        (shop(), shop(OFFICE), (replace(OTHER, rules=(OFFICE,)),), ""),
        (shop(), shop(OFFICE), (Domain("b.test", "/shop/open/"),), ""),
        (None, shop(), (replace(OTHER, rules=(OFFICE,)),), BYPASS),
        (shop(OFFICE), shop(OFFICE, hsts_s=1), (OTHER,), ""),
        (shop(OFFICE), shop(OFFICE, prefix="/shop/admin/"), (), BYPASS),
        (shop(OFFICE), shop(OFFICE, prefix="/shop/admin/a/"), (), BYPASS),
        (shop(OFFICE), shop(OFFICE, prefix="/shop/v2/"), (), ""),
        (None, shop(), (replace(OTHER, rules=(DENIAL,)),), BYPASS),
        (shop(DENIAL, APPS), shop(APPS, DENIAL), (), LIFTS),
        (shop(APPS, DENIAL), shop(replace(APPS, proxy=("b:1",)), DENIAL), (), ""),
        (shop(DENIAL), shop(API, DENIAL), (), ""),
        (shop(DENIAL), shop(Rule(respond=503)), (), LIFTS),
        (shop(DENIAL), shop(Rule(respond=503), DENIAL), (), ""),
        (shop(Rule(respond=404)), shop(API, Rule(respond=404)), (), ""),
        (shop(API_GUARD, API), shop(API_GUARD, replace(API, path="/v2/*")), (), UPSTREAM),
        (shop(API_GUARD, API), shop(API_GUARD, API, replace(API, path="/a/*", proxy=("a:1/admin",))), (),
         UPSTREAM),
        (shop(API_GUARD, API), shop(API_GUARD, replace(API, timeout="9s")), (), ""),
        (shop(POST_GUARD, API), shop(POST_GUARD, replace(API, path="/v2/*")), (), UPSTREAM),
        (None, shop(API), (GUARDED_APP,), UPSTREAM),
        (None, shop(API), (GUARDED_APP, LOCK), ""),
        (None, shop(replace(API, proxy=("b:1",))), (GUARDED_APP,), ""),
        (shop(API), shop(API, hsts_s=1), (GUARDED_APP,), ""),
        (shop(), shop(listings=True), (), "names of the files"),
        (shop(), shop(listings=True), (LOCK,), ""),
        (None, shop(listings=True), (), ""),
    ],
)  # fmt: skip
def test_review_finds_only_the_changes_that_expose_something(old, new, others, hazard):
    def stored(*records):
        return (checked(it) if isinstance(it, Domain) else it for it in records if it)

    before, after = (config_of(PRIVATE, *stored(*others, it)) for it in (old, new))
    found = [it.text for it in rule_hazards(before, after, SHOP.host)]
    assert len(found) == bool(hazard) and all(hazard in it for it in found)


@pytest.mark.parametrize("prefix", ["", "/other/"])
@pytest.mark.parametrize(
    "upstream", [ProxyUpstream("http://localhost:1", group="east"), ProxyUpstream("http://127.0.0.1:1")]
)
def test_guarded_upstream_is_recognized_in_a_group_behind_a_site_and_by_another_name(upstream, prefix):
    guarded = Domain("a.test", is_for_proxies=True, rules=(Rule(allow=("10.0.0.0/8",), proxy=(":1",)),))
    before = config_of(guarded, Domain("b.test", prefix, is_for_proxies=not prefix))
    [hazard] = rule_hazards(before, before.with_records(Proxy("b.test", upstreams=(upstream,))), "b.test")
    assert hazard.names == ["a.test/* (at b.test/)"]
