"""The route table and its matcher, over files in a dictionary."""

import random
from functools import cache
from itertools import product
from unicodedata import normalize
from urllib.parse import quote, unquote

import pytest
from msgspec.structs import replace

from dws.access.password_settings import Password
from dws.access.site_rules import Redirect, Rules
from dws.protocol.urls import normalize_path
from dws.routing.actions import Canonical, File, Forward, NotFound, Refusal, Respond, WrongMethod
from dws.routing.guards import Block, Token
from dws.routing.matcher import Files, Find, Visit, has_same_rules, match
from dws.routing.rules import AddressList, Login, RateLimit
from dws.routing.table import Backend, compile_table
from dws.tenancy.records import Bucket, Domain, Proxy, Rule, SitePassword
from dws.tenancy.records.proxies import domain_scope
from tests.tenancy.test_config import config_of

HOST = "shop.test"
SITE = (Bucket("shop", public=False, is_site=True), Domain(HOST, "/shop/"))
LOGIN = "\n  Basic-Auth: ann:secret\n"
METHODS = ("GET", "POST")
parse = cache(lambda redirects, headers: Rules.parse(redirects.encode(), headers.encode()))


class Shop:
    """The site in `/shop`. The names of its `files` are relative to that folder."""

    def __init__(
        self, *settings, files=(), redirects="", headers="", apps=(), private=(), is_released=True, rules=(),
        guards=(),
    ):  # fmt: skip
        domain = replace(SITE[1], rules=(*guards, *rules))
        self.table = compile_table(config_of(SITE[0], domain, *settings, private=private), HOST, apps)
        self.files, self.rules = {f"/shop{it}" for it in files}, parse(redirects, headers)
        self.is_released = is_released

    def ask(self, raw_path, method="GET", fields=(), **options):
        unmet = self.table.rules.unmet(method, HOST, lambda name: dict(fields).get(name, ()))
        path = normalize_path(unquote(raw_path))
        visit = Visit(path, raw_path, is_read=method == "GET", unmet=unmet, **options)
        asking, answer = match(self.table, visit), None
        try:
            while True:
                question = asking.send(answer)
                answer = self.find(question) if type(question) is Find else None
        except StopIteration as end:
            return end.value

    def find(self, question):
        page, auth = next(filter(self.files.__contains__, question.names), ""), self.rules.passwords
        return Files(question, "/shop", self.rules, {"/shop/_headers": auth}, page, self.is_released)

    def sources(self, *request):
        return [it.source for it in self.ask(*request).guards]


RULE = f"rule 1 of {HOST} (/in/é/*)"
OF_RULES = {
    Block: {"block": True}, AddressList: {"deny": ("10.0.0.1",)}, RateLimit: {"rate_limit": "1/s"},
    Login: {"forward_auth": "login.test:80/auth"},
}  # fmt: skip
#: Each of these guards the folder /in/é.
GUARDS = {
    "dws password set /shop/in/é/": (Password, {"settings": [SitePassword("/shop/in/é/", "ann")]}),
    "/shop/_headers, line 2": (Password, {"headers": f"/in/é/*{LOGIN}"}),
    "/shop/_headers, line 3": (Password, {"headers": "# An invalid rule\n/in/é/*\n  Basic-Auth: unreadable"}),
    "private": (Token, {"private": ("/shop/in/",)}),
}
#: What answers /in/é/a, with the types of its action for a GET and for a POST.
PAGES = [normalize(form, "/in/é/a") for form in ("NFC", "NFD")]
ACTIONS = {
    "file": ({"files": PAGES}, File, WrongMethod),
    "folder": ({"files": [f"{it}/index.html" for it in PAGES]}, Canonical, WrongMethod),
    "missing": ({}, NotFound, WrongMethod),
    "404.html": ({"files": ["/404.html"]}, File, WrongMethod),
    "redirect": ({"redirects": "/in/* /new 308"}, Redirect, Redirect),
    "rewrite to a file": ({"redirects": "/in/* /open 200", "files": ["/open"]}, File, WrongMethod),
    "rewrite to a proxy": (
        {"redirects": "/in/* /api/:splat 200", "settings": [Proxy(HOST, "/api")]}, Forward, Forward,
    ),
    "proxy": ({"settings": [Proxy(HOST, "/in")]}, Forward, Forward),
    "proxy at the root": ({"settings": [Proxy(HOST)]}, Forward, Forward),
    "served proxy": ({"apps": [Backend("/shop/in/")]}, Forward, Forward),
    "app": ({"apps": [Backend("/shop/in/", has_run=True)]}, Forward, Forward),
    "app at the root": ({"apps": [Backend("/shop/", has_run=True)]}, Forward, Forward),
    "rule's redirect": ({"rules": [Rule(path="/in/*", redirect="/new")]}, Redirect, Redirect),
    "rule's response": ({"rules": [Rule(path="/in/*", respond=200)]}, Respond, Respond),
    "rule's proxy": ({"rules": [Rule(path="/in/*", proxy=("a:1/v1",))]}, Forward, Forward),
}  # fmt: skip
SPELLINGS = ("/in/%C3%A9/a", "/in/e%CC%81/a", "/%69n//%c3%a9/./a", "/in/x/../%C3%A9/a", "/in/%C3%A9%2Fa")
#: Only a backend may take these for a path in /in/é.
READINGS = ("/in/%C3%89/a", "/in/%C3%A9;v=1/a", "/in/%C3%A9%5Ca", "/in/x/..;/%C3%A9/a")


def shop_with(*parts):
    options = {name: value for part in parts for name, value in part.items() if name != "settings"}
    return Shop(*(it for part in parts for it in part.get("settings", ())), **options)


@pytest.mark.parametrize("action", ACTIONS)
def test_every_guard_covers_every_action_method_and_spelling(action):
    setup, *kinds = ACTIONS[action]
    paths = SPELLINGS + READINGS * (kinds[0] is Forward)
    of_rules = [(RULE, (kind, {"guards": [Rule(path="/in/é/*", **it)]})) for kind, it in OF_RULES.items()]
    for source, (guard, guarded) in (*GUARDS.items(), *of_rules):
        shop = shop_with(setup, guarded)
        for path, (method, kind) in product(paths, zip(METHODS, kinds, strict=True)):
            found, case = shop.ask(path, method), (source, path, method)
            if action == "rule's proxy" and "..;" in path:
                assert found.action.status == 400, case
                continue
            assert (type(found.action), [*map(type, found.guards)]) == (kind, [guard]), case
            assert guard is Token or found.guards[0].source == source, case
        assert not shop.ask("/open").guards


@pytest.mark.parametrize("action", [name for name, it in ACTIONS.items() if Forward in it])
def test_blocking_rule_covers_every_backend_method_and_spelling(action):
    setup = ACTIONS[action][0]
    shop = shop_with(setup, {"redirects": "/in/é/* /gone.html 410!\n" + setup.get("redirects", "")})
    for path, method in product(SPELLINGS + READINGS, METHODS):
        found = shop.ask(path, method)
        [refusal] = [it for it in (found.action, *found.guards) if type(it) in (Refusal, Block)] or [None]
        if action == "rewrite to a proxy" and refusal is None:
            assert type(found.action) in (NotFound, WrongMethod), (path, method)
        elif action == "rule's proxy" and "..;" in path:
            assert refusal.status == 400
        else:
            assert (refusal.status, refusal.source) == (410, "/shop/_redirects, line 1"), (path, method)


@pytest.mark.parametrize(
    ("rule", "path", "is_guarded"),
    [
        ({"path": "/a.html"}, "/a", True), ({"path": "/a"}, "/a.html.gz", True),
        ({"path": "/b/index.html"}, "/b/", True), ({"path": "/a.html"}, "/rewritten", True),
        ({"path": "/a.html"}, "/b/", False), ({"except_paths": ("/b/",)}, "/b/", False),
        ({"except_paths": ("/api/Open/*",)}, "/api/Open/a", False),
        ({"except_paths": ("/api/open/*",)}, "/api/OPEN/a", True),
        ({"except_paths": ("/api/open/*",)}, "/api/open/..;/admin", True),
        ({"except_paths": ("/api/open",)}, "/api/open.html", True),
        ({"methods": ("POST",)}, "/a", False),
    ],
)  # fmt: skip
def test_guard_of_a_rule_covers_every_url_of_a_file_and_its_exceptions_are_exact(rule, path, is_guarded):
    files, guards = ["/a.html", "/a.html.gz", "/b/index.html"], [Rule(block=True, **rule)]
    shop = Shop(Proxy(HOST, "/api"), files=files, redirects="/rewritten /a.html 200", guards=guards)
    assert bool(shop.ask(path).guards) == is_guarded


def test_first_matching_action_wins_and_all_matching_headers_apply():
    rules = [
        Rule(path="/a", methods=("POST",), respond=201),
        Rule(path="/a", match_headers={"x-beta": "v*"}, respond=202),
        Rule(path="/old/*", redirect="/old/new/:splat"),
        Rule(path="/a", response_headers={"x-a": "1"}),
        Rule(response_headers={"x-b": "1"}),
    ]
    shop = Shop(files=["/a", "/old/new/b"], rules=rules)
    requests = (("POST", {"x-beta": ["v2"]}), ("GET", {"x-beta": ["no", "v2"]}), ("GET", {"x-beta": ["no"]}))
    assert [shop.ask("/a", *it).action.status for it in requests] == [201, 202, 200]
    assert (shop.ask("/a").vary, [it.index for it in shop.ask("/a").header_rules]) == (["x-beta"], [3, 4])
    redirects = [shop.ask("/old/b", it).action for it in METHODS]
    assert redirects == [Redirect(301, "/old/new/b"), Redirect(308, "/old/new/b")]
    assert type(shop.ask("/old/new/b").action) is File and not shop.ask("/old/b").vary
    assert [has_same_rules(shop.table, it, "/missing") for it in ("/b", "/a", "/old/b")] == [
        True,
        False,
        False,
    ]


def test_blocking_rule_covers_a_file_in_the_other_unicode_form():
    shop = Shop(files=[*PAGES, "/gone.html"], redirects="/in/é/* /gone.html 410!")
    assert {shop.ask(quote(it)).action.status for it in PAGES} == {410}


@pytest.mark.parametrize(
    ("rules", "path", "status"),
    [
        ("/a.html /gone.html 410!", "/a", 410), ("/a /gone.html 410!", "/a.html", 410),
        ("/a.html /gone.html 410!", "/a.html.gz", 410), ("/b/index.html /gone.html 410!", "/b/", 410),
        ("/b /gone.html 410!", "/b/index.html", 410),
        ("/a.html /gone.html 410!\n/* /b/index.html 200", "/a", 410),
        ("/a.html /gone.html 410", "/a", 200), ("/a.html /a 301!", "/a", 200),
        ("/b/ /b/index.html 200\n/b/* /gone.html 410!", "/b/", 200),
        ("/a.html /a.html 200\n/* /gone.html 410!", "/a.html", 200),
    ],
)  # fmt: skip
def test_blocking_rule_covers_every_path_of_its_file(rules, path, status):
    shop = Shop(files=["/a.html", "/a.html.gz", "/b/index.html", "/gone.html"], redirects=rules)
    assert shop.ask(path).action.status == status


def test_redirect_to_the_other_unicode_form_does_not_loop():
    shop = Shop(files=PAGES[1:], redirects=f"{PAGES[0]} {PAGES[1]} 301!")
    assert [type(shop.ask(quote(it)).action) for it in PAGES] == [Redirect, File]


@pytest.mark.parametrize(
    ("prefix", "rule", "is_replaced"),
    [
        ("/shop/", "/*", True), ("/shop/team/", "/*", True), ("/shop/team/", "/team/*", True),
        ("/shop/team/a.pdf/", "/*.pdf", True), ("/shop/", "/team/*", False), ("/shop/", "/*.pdf", False),
        ("/", "/*", False),
    ],
)  # fmt: skip
def test_setting_replaces_only_a_file_password_that_is_no_narrower(prefix, rule, is_replaced):
    shop = Shop(SitePassword(prefix, "bob"), files=["/team/a.pdf"], headers=rule + LOGIN)
    of_file = [] if is_replaced else ["/shop/_headers, line 2"]
    assert shop.sources("/team/a.pdf") == [f"dws password set {prefix}", *of_file]


def test_site_files_neither_lift_a_setting_nor_open_an_unreadable_rule():
    setting = SitePassword("/shop/", "bob")
    assert Shop(setting, headers="/*\n  ! Basic-Auth").sources("/a") == ["dws password set /shop/"]
    guards = Shop(setting, headers="Basic-Auth: ann:secret").ask("/a").guards
    assert guards[-1].protection.refusal([]).status == 403


def test_rules_keep_an_encoded_slash():
    rules = "/v1/* /api/:splat 200\n/old/* /new/:splat 301\n/dl/* /files/:splat 200"
    shop = Shop(Proxy(HOST, "/api"), redirects=rules, files=["/files/a/b", "/secret"])
    forward = shop.ask("/v1/a%2Fb/c%20d").action
    assert (forward.path, forward.raw_path) == ("/api/a/b/c d", "/api/a%2Fb/c%20d")
    assert shop.ask("/old/https:%2f%2fa").action.location == "/new/https:%2F%2Fa"
    assert shop.ask("/dl/a%2Fb").action.name == "/shop/files/a/b"
    assert shop.ask(quote("/dl/..\ufdd0secret")).action == NotFound()


def test_redirect_spares_a_preflight_and_yields_to_a_file_for_every_method():
    shop = Shop(files=["/page"], redirects="/* https://new.test/:splat 307", headers=f"/*{LOGIN}")
    assert shop.ask("/hook", "POST").action == Redirect(307, "https://new.test/hook")
    assert shop.ask("/page", "POST").action == WrongMethod()
    preflight = shop.ask("/hook", "OPTIONS", is_preflight=True)
    assert (preflight.guards, preflight.action) == ((), WrongMethod())


@pytest.mark.parametrize(
    ("backend", "is_released", "kind"),
    [
        ({"apps": [Backend("/shop/")]}, False, Forward),
        ({"apps": [Backend("/shop/", is_dormant=True)]}, False, Forward),
        ({"apps": [Backend("/shop/")]}, True, File),
        ({"apps": [Backend("/shop/", has_run=True)]}, False, File),
        ({"settings": [Proxy(HOST)]}, False, File),
        ({"settings": [Proxy(HOST)], "apps": [Backend("/shop/", is_dormant=True)]}, False, Forward),
        ({"settings": [Proxy(HOST)], "apps": [Backend("/shop/", has_run=True)]}, False, Forward),
        ({"settings": [Proxy(HOST)], "apps": [Backend("/shop/")]}, True, File),
    ],
)
def test_domain_does_not_publish_the_bucket_at_a_root_that_is_only_reserved(backend, is_released, kind):
    shop = shop_with(backend, {"files": ["/a.pdf"], "redirects": "/b /a.pdf 200", "is_released": is_released})
    assert [type(shop.ask(it).action) for it in ("/a.pdf", "/b")] == [kind, kind]
    assert type(shop.ask("/a.pdf", "POST").action) is Forward


@pytest.mark.parametrize(("is_released", "kind"), [(False, Forward), (True, File)])
def test_home_page_does_not_publish_the_bucket_of_a_proxy_that_has_been_down_for_long(is_released, kind):
    apps = [Backend("/shop/", is_dormant=True)]
    shop = Shop(files=["/index.html", "/pay.csv"], apps=apps, is_released=is_released)
    assert [type(shop.ask(it).action) for it in ("/", "/pay.csv")] == [kind, kind]


@pytest.mark.parametrize(
    ("raw_path", "sent"), [("/a%2Fb", ""), ("/../admin", "/admin"), ("/a/%2e%2e/b", "/b"), ("/..;/x", None)]
)
def test_path_cannot_leave_the_base_path_of_a_proxy_with_its_own_record(raw_path, sent):
    action = Shop(Proxy(HOST, base_path="/v1")).ask(raw_path).action
    assert action.status == 400 if sent is None else action.raw_path == sent


def test_domain_without_a_site_is_matched_without_a_question():
    password = SitePassword("/_dws/domains/git.test/api/admin/", "ann")
    domains = Domain("git.test", is_for_proxies=True), Domain("old.test", redirect_to="https://git.test")
    config = config_of(*domains, Proxy("git.test", "/api"), password)

    def ask(host, path):
        with pytest.raises(StopIteration) as end:
            next(match(compile_table(config, host, ()), Visit(path, path, "q", is_read=False)))
        return end.value.value

    found = ask("git.test", "/api/Admin")
    assert [it.source for it in (*found.guards, found.action)] == [
        "dws password set git.test/api/admin/", "dws proxy add git.test/api",
    ]  # fmt: skip
    assert ask("git.test", "/other").action == NotFound()
    assert ask("old.test", "/a").action == Redirect(308, "https://git.test/a?q")


def test_table_leaves_uploads_and_reserved_paths_to_dws_unless_it_has_a_domain():
    apps = [Backend("/"), Backend("/shop/api/")]
    own, domain = (compile_table(config_of(*SITE), host, apps) for host in ("", HOST))
    for request, is_for_site in {
        ("GET", "/a"): True, ("POST", "/a"): True, ("PUT", "/shop/api"): True, ("PUT", "/shop/apis"): False,
        ("GET", "/_dws/metrics"): False, ("POST", "/health"): False,
    }.items():  # fmt: skip
        assert (own.is_for_site(*request), domain.is_for_site(*request)) == (is_for_site, True), request


def test_matcher_agrees_with_a_model_of_prefixes(seed):
    rng = random.Random(seed)

    def paths(count):
        return {"".join(rng.choices(["/a", "/b"], k=rng.randint(0, 3))) for _ in range(count)}

    def longest(prefixes, path):
        return max((it for it in prefixes if f"{path}/".startswith(f"{it}/")), key=len, default=None)

    for _ in range(40):
        settings, rules, proxies, files = paths(2), sorted(paths(2)), paths(2), paths(4) - {""}
        records = [SitePassword(f"/shop{it}/", "bob") for it in settings] + [
            Proxy(HOST, it) for it in proxies
        ]
        shop = Shop(*records, files=files, headers="".join(f"{it}/*{LOGIN}" for it in rules))
        for path in sorted(paths(6) - {""}):
            setting, rule, proxy = (longest(it, path) for it in (settings, rules, proxies))
            expected = [] if setting is None else [f"dws password set /shop{setting}/"]
            if rule is not None and (setting is None or len(rule) > len(setting)):
                expected.append(f"/shop/_headers, line {2 * rules.index(rule) + 2}")
            assert shop.sources(path) == expected
            action = shop.ask(path).action
            if path in files and not proxy:
                assert action == File(f"/shop{path}")
            else:
                assert action.source == ("" if proxy is None else f"dws proxy add {HOST}{proxy}")


ONLY_PROXIES = {
    "plain": (True, (), ()),
    "login": (True, [Rule(forward_auth="login.test:80/auth", copy_headers=("remote-user",))], ()),
    "conditions": (True, [Rule(methods=("POST",), block=True), Rule(response_headers={"a": "b"})], ()),
    "exemption": (True, [Rule(no_password=True)], [SitePassword(domain_scope(HOST, ""), "ann")]),
    "rule for a path": (False, [Rule(path="/api/in/*", block=True)], ()),
    "exception": (False, [Rule(except_paths=("/api/in/*",), block=True)], ()),
    "redirect": (False, [Rule(redirect="https://other.test/:splat")], ()),
    "password for a path": (False, (), [SitePassword(domain_scope(HOST, "/api/in"), "ann")]),
}


@pytest.mark.parametrize("private", [(), ("/",)])
@pytest.mark.parametrize(("is_shared", "rules", "passwords"), ONLY_PROXIES.values(), ids=ONLY_PROXIES)
def test_url_shares_its_proxys_route_only_if_both_match_alike(is_shared, rules, passwords, private, seed):
    shop, draw = Shop(), random.Random(seed)
    domain = Domain(HOST, is_for_proxies=True, rules=tuple(rules))
    records = domain, Proxy(HOST), Proxy(HOST, "/api"), *passwords
    shop.table = table = compile_table(config_of(*records, private=private), HOST, ())
    assert table.shared_path("/api/in/a.html") == ("/api/" if is_shared else "")
    segments = ("api", "api", "API", "apis", "in", "a.html", "a.", "", ".", "..", "%2e%2e", "..;", "a%2Fb")
    for path in ("/" + "/".join(draw.choices(segments, k=draw.randrange(4))) for _ in range(60)):
        for method in METHODS if (shared := table.shared_path(path)) else ():
            found = shop.ask(shared, method)
            assert shop.ask(path, method) == replace(found, action=replace(found.action, path=path))
