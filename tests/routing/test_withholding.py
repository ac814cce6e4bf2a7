"""How far a guard reaches on its own domain, and what the other addresses withhold."""

import pytest
from msgspec.structs import replace

from dws.access.path_patterns import common_pattern
from dws.routing.actions import File, Forward, Respond
from dws.routing.readers import Readers
from dws.tenancy.records import Bucket, Domain, Rule, SitePassword
from tests.routing.test_matcher import HOST, Shop
from tests.tenancy.test_config import config_of

HASH = "$2a$04$" + "." * 53
GUARDS = {
    "allow": {"allow": ("10.0.0.0/8",)},
    "block": {"block": True},
    "login": {"forward_auth": "login.test:80/auth"},
    "passwords": {"passwords": {"ann": HASH}},
    "refusal": {"respond": 403},
}
FILTERS = {
    "deny": {"deny": ("10.0.0.1",)},
    "everyone": {"allow": ("0.0.0.0/0",)},
    "headers": {"block": True, "match_headers": {"user-agent": "*bot*"}},
    "methods": {"block": True, "methods": ("POST",)},
    "rate": {"rate_limit": "1/s"},
}
APP, OFFICE = Rule(proxy=("a:1",)), Rule(path="/staff", **GUARDS["allow"])
PUBLIC, PAY = Bucket("shop", public=True), "/shop/staff/pay.pdf"
OTHERS = Domain("second.test", "/shop/"), Domain("inner.test", "/shop/staff/")


def open_hosts(*records, name=PAY, files=None, is_named=True):
    ways = Readers(config_of(PUBLIC, *OTHERS, *records), files or {}).ways(name, is_named=is_named)
    return {it.host for it in ways if it.is_open}


def shop(*rules, **changes):
    return Domain(HOST, "/shop/", rules=rules, **changes)


@pytest.mark.parametrize("guard", GUARDS)
@pytest.mark.parametrize("path", ["/staff", "/staff/", "/staff/*", "/:folder", "/*/pay.pdf", "/*/:file"])
def test_guard_covers_everything_below_its_path_in_every_spelling(guard, path):
    site = Shop(rules=[Rule(path=path, **GUARDS[guard]), APP])
    for url in ("/staff/pay.pdf", "/Staff/Pay.pdf", "/staff;a/pay.pdf", "/staff/pay.pdf/more"):
        assert site.ask(url).protections, url
    assert not site.ask("/").protections


def test_guard_does_not_cover_a_longer_name():
    assert not Shop(rules=[OFFICE, APP]).ask("/staffing").protections


def test_refusal_covers_the_other_urls_of_its_file_and_keeps_its_body():
    rule = Rule(path="/a.html", respond=410, body="gone")
    site = Shop(files=["/a.html"], redirects="/b /a.html 200", rules=[rule])
    assert {site.ask(it).action for it in ("/a.html", "/a", "/b")} == {
        Respond(410, "gone", f"rule 1 of {HOST} (/a.html)")
    }


@pytest.mark.parametrize(
    ("url", "action"),
    [
        ("/Admin/login", Forward),
        ("/Admin/a.css", Forward),
        ("/admin/login", Respond),
        ("/Admin/users;.css", Respond),
    ],
)
def test_earlier_action_is_an_exception_to_a_refusal_only_as_it_is_spelled(url, action):
    exceptions = [replace(APP, path=it) for it in ("/Admin/login", "/Admin/*.css")]
    assert type(Shop(rules=[*exceptions, Rule(path="/admin", respond=403), APP]).ask(url).action) is action


def test_refusal_of_the_home_page_leaves_the_other_pages():
    site = Shop(files=["/index.html", "/a"], rules=[Rule(path="/", respond=403)])
    assert [type(site.ask(it).action) for it in ("/", "/index.html", "/a")] == [Respond, Respond, File]


def test_exemption_covers_only_what_it_spells():
    site = Shop(rules=[Rule(path="/hook", no_password=True), Rule(**GUARDS["passwords"]), APP])
    assert [bool(site.ask(it).guards) for it in ("/hook", "/hook/a")] == [False, True]


def test_refusal_that_names_a_domain_holds_at_its_alias():
    rules = f"https://{HOST}/staff /404.html 404!".encode()
    readers = Readers(config_of(shop(aliases=("www.test",))), {"/shop/_redirects": rules})
    assert readers.way("www.test", "/staff/pay.pdf", has_file=True).guards


@pytest.mark.parametrize("guard", GUARDS)
def test_no_address_is_open_while_one_has_a_guard(guard):
    domain = shop(Rule(path="/staff", **GUARDS[guard]))
    assert open_hosts(domain) == set()
    assert open_hosts(domain, name="/shop/a.pdf") == {"", HOST, "second.test"}


def test_forced_refusal_of_a_site_holds_at_every_address():
    assert open_hosts(files={"/shop/_redirects": b"/staff /404.html 404!"}) == set()
    assert len(open_hosts(files={"/shop/_redirects": b"/staff/* /404.html 404"})) == 3


@pytest.mark.parametrize("kind", FILTERS)
def test_filter_closes_no_other_address(kind):
    assert open_hosts(shop(Rule(path="/staff", **FILTERS[kind]))) >= {"", "second.test", "inner.test"}


def test_guard_holds_elsewhere_during_maintenance_but_not_if_it_is_meant_for_a_proxy():
    assert open_hosts(shop(Rule(respond=503), OFFICE)) == set()
    assert len(open_hosts(shop(replace(OFFICE, path="/staff/*", proxy=APP.proxy)))) == 3


@pytest.mark.parametrize(
    ("mark", "hosts"),
    [
        (replace(OTHERS[0], rules=(Rule(path="/staff", public=True),)), {"second.test"}),
        (replace(OTHERS[0], rules=(Rule(path="/other", public=True),)), set()),
        (replace(PUBLIC, public_despite_guards=("staff/",)), {""}),
        (Bucket("/", public_despite_guards=("shop/staff/",)), {""}),
    ],
)
def test_mark_opens_only_its_own_address_and_path(mark, hosts):
    assert open_hosts(shop(OFFICE), mark) == hosts


def test_address_with_its_own_guard_withholds_nothing():
    readers = Readers(config_of(PUBLIC, shop(OFFICE), *OTHERS, SitePassword("/shop/staff/", "ann")))
    assert [(bool(it.guards), it.withheld) for it in readers.ways(PAY)] == [(True, "")] * 4


@pytest.mark.parametrize(
    ("key", "record", "is_open"),
    [
        (".env", PUBLIC, False),
        (".git/config", replace(PUBLIC, public_despite_guards=("",)), False),
        (".well-known/security.txt", PUBLIC, True),
        (".config/a", replace(PUBLIC, public_prefixes=(".config/",)), True),
        (".config/.env", replace(PUBLIC, public_prefixes=(".config/",)), False),
        ("a/b.env", replace(PUBLIC, public_patterns=("*.env",)), True),
        ("a/b.env", replace(PUBLIC, public_patterns=("a/*",)), False),
        (".config/a", shop(Rule(path="/.config", public=True)), True),
        (".config/a", shop(Rule(public=True)), False),
    ],
)
def test_hidden_file_is_served_only_if_its_name_is_spelled(key, record, is_open):
    assert bool(open_hosts(record, name=f"/shop/{key}", is_named=False)) == is_open


@pytest.mark.parametrize(
    ("first", "second", "common"),
    [
        ("/a/*", "/*.pdf", "/a/*.pdf"),
        ("/*/x/*", "/a/*", "/a/*/x/*"),
        ("/a", "/*", "/a"),
        ("/a/*", "/b/*", ""),
    ],
)
def test_common_pattern_fits_both(first, second, common):
    assert common_pattern(first, second) == common_pattern(second, first) == common


def test_domain_inside_a_deployed_site_withholds_what_that_site_refuses():
    config = config_of(Bucket("shop", public=False), OTHERS[1])
    assert Readers(config, {}, released=["/shop"]).is_open(PAY)
    assert not Readers(config, {"/shop/_redirects": b"/staff/* /404.html 404!"}, released=["/shop"]).is_open(
        PAY
    )
