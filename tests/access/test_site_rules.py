"""`_redirects` and `_headers`: what hosts document, files as people save them, and what no file may do."""

import re
from urllib.parse import unquote, urlsplit

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from dws.access import site_rules as rules
from dws.access.path_patterns import Pattern, RuleIndex
from dws.access.site_rules import NO_RULES, Redirect, Rewrite, Rules

SITE_REDIRECTS = """\
# old addresses, and an app with routes of its own
/old.html    /docs/    301
/app/*       /app/index.html    200
"""
SITE_HEADERS = "/*.css\n  Cache-Control: max-age=3600"


def target(file: str, url: str, *, page_exists: bool = False) -> str | None:
    """In short: "301 /there" of a redirect, "200 = /page" of a rewrite."""
    parsed = Rules.parse(file.encode())
    assert parsed.errors == []
    path, _, query = url.partition("?")
    found = parsed.target(unquote(path), query, page_exists=page_exists)
    if isinstance(found, Redirect):
        return f"{found.status} {found.location}"
    return found and f"{found.status} = {found.path}"


def headers(file: str, path: str) -> dict[str, str]:
    parsed = Rules.parse(b"", file.encode())
    assert parsed.errors == []
    return dict(parsed.headers(path))


def test_typical_rule_files_apply_redirects_rewrites_and_headers():
    site = Rules.parse(SITE_REDIRECTS.encode(), SITE_HEADERS.encode())
    assert site.errors == []
    assert not site.has_forced
    assert site.target("/old.html", "", page_exists=False) == Redirect(301, "/docs/")
    assert site.target("/old.html", "", page_exists=True) is None
    assert site.target("/app/users/5", "tab=2", page_exists=False) == Rewrite(200, "/app/index.html")
    assert site.target("/nothing", "", page_exists=False) is None
    assert site.headers("/style.css") == [("cache-control", "max-age=3600")]
    assert site.headers("/deep/down/more.css") == [("cache-control", "max-age=3600")]
    assert site.headers("/one.js") == []


def test_site_without_rule_files_has_no_redirects_headers_or_errors():
    assert NO_RULES.target("/x", "", page_exists=False) is None
    assert NO_RULES.headers("/x") == []
    assert NO_RULES.removed("/x") == frozenset()
    assert not NO_RULES.has_forced
    assert NO_RULES.errors == Rules.parse().errors == []


@pytest.mark.parametrize(
    ("rule", "url", "expected"),
    [
        # Netlify's documentation
        ("/home  /", "/home", "301 /"),
        ("/home  /", "/home/", "301 /"),
        ("/home  /", "/homes", None),
        ("/my-redirect  /  302", "/my-redirect", "302 /"),
        ("/ecommerce  /store-closed  404", "/ecommerce", "404 = /store-closed"),
        ("/pass-through /index.html 200", "/pass-through", "200 = /index.html"),
        ("/news/*  /blog/:splat", "/news/2004/01/10/my-story", "301 /blog/2004/01/10/my-story"),
        ("/news/*  /blog/:splat", "/news", "301 /blog/"),
        ("/news/:month/:date/:year/:slug  /blog/:year/:month/:date/:slug", "/news/02/12/2004/my-story",
         "301 /blog/2004/02/12/my-story"),
        ("/store id=:id  /blog/:id  301", "/store?id=my-blog-post", "301 /blog/my-blog-post"),
        ("/store id=:id  /blog/:id  301", "/store", None),
        ("/store id=:id  /blog/:id  301", "/store?id=1&page=2", None),
        ("/articles id=:id tag=:tag /posts/:tag/:id 301", "/articles?tag=arts&id=12", "301 /posts/arts/12"),
        ("/ page=news /news", "/?page=news", "301 /news"),
        ("/ page=news /news", "/?page=old", None),
        ("/* /index.html 200", "/any/route", "200 = /index.html"),
        ("/en/* /en/404.html 404", "/en/nothing/here", "404 = /en/404.html"),
        ("/blog/my-post.php /blog/my-post # moved", "/blog/my-post.php", "301 /blog/my-post"),
        ("/a /b#part # comment", "/a", "301 /b#part"),
        ("/api/* 200\n/* /index.html 200", "/api/none", "200 = /api/none"),
        # Cloudflare's documentation
        ("/home301 / 301", "/home301", "301 /"),
        ("/querystrings /?query=string 301", "/querystrings?mine=1", "301 /?query=string"),
        ("/twitch https://twitch.tv", "/twitch", "301 https://twitch.tv/"),
        ("/trailing /trailing/ 301", "/trailing", "301 /trailing/"),
        ("/trailing /trailing/ 301", "/trailing/", None),
        ("/notrailing/ /notrailing 301", "/notrailing/", "301 /notrailing"),
        ("/notrailing/ /notrailing 301", "/notrailing", None),
        ("/page/ /page2/#fragment 301", "/page/", "301 /page2/#fragment"),
        ("/blog/* https://blog.my.domain/:splat", "/blog/a/b?c=d", "301 https://blog.my.domain/a/b?c=d"),
        ("/products/:code/:name /products?code=:code&name=:name", "/products/7/A%26B",
         "301 /products?code=7&name=A%26B"),
        ("/a /b 200\n/b /c 200", "/a", "200 = /b"),
        ("/a /b 307", "/a", "307 /b"),
        # with the results of Netlify's own matcher, netlify-redirector 0.5.0
        *((f"/x/:{it} /y/:{it}", "/x/V", "301 /y/V") for it in ("_a", "1", "a-b", "é")),
        *((f"/x q=:{it} /y/:{it}", "/x?q=V", "301 /y/V") for it in ("_a", "1", "a-b", "é")),
        ("/x/:a-b/:a-c /y/:a-c/:a-b", "/x/V/W", "301 /y/W/V"),
        ("/x/:a-b /y", "/x/V", "301 /y"),
        # as people write them
        ("/x/:a /y/:a-z/:a_z", "/x/V", "301 /y/V-z/V_z"),
        ("/:year-archive /y/:year", "/2020-archive", "301 /y/2020"),
        ("/at/12:30 /y/12:30", "/at/1245", None),
        ("/posts/:slug.html /posts/:slug", "/posts/hello.html", "301 /posts/hello"),
        ("/post-:id /posts/:id", "/post-5", "301 /posts/5"),
        ("/wiki/Help:Contents /help", "/wiki/Help:Contents", "301 /help"),
        ("/wiki/Help:Contents /help", "/wiki/Help:Editing", None),
        ("/old/*.htm /new/:splat.html", "/old/a/b.htm", "301 /new/a/b.html"),
        ("*  /index.html  200", "/x", "200 = /index.html"),
        ("\t/tab\t/there\t302\t", "/tab", "302 /there"),
        ("/über/uns /%C3%BCber-uns", "/%C3%BCber/uns", "301 /%C3%BCber-uns"),
        ("/%C3%BCber/* /über-:splat", "/über/uns", "301 /%C3%BCber-uns"),
        ("/my%20page /100%-sure", "/my page", "301 /100%25-sure"),
        ("/view?page=5 /five", "/view?page=5", "301 /five"),
        ("/a%2Fb /c", "/a/b", "301 /c"),
        ("/gone /410.html 410", "/gone", "410 = /410.html"),
        ("/x /a%20b.html 200", "/x", "200 = /a b.html"),
    ],
)  # fmt: skip
def test_netlify_cloudflare_and_common_redirect_rules_give_expected_targets(rule, url, expected):
    assert target(rule, url) == expected


def test_the_first_rule_that_matches_wins():
    file = "/blog/* /all 301\n/blog/x /one 301\n/* /rest 301"
    assert target(file, "/blog/x") == "301 /all"
    assert target(file, "/else") == "301 /rest"
    assert target("/blog/x /one 301\n/blog/* /all 301", "/blog/x") == "301 /one"


def test_a_page_that_exists_is_shown_unless_the_rule_is_forced():
    assert target("/app/* /app/index.html 200", "/app/a.js", page_exists=True) is None
    assert target("/app/* /app/index.html 200!", "/app/a.js", page_exists=True) == "200 = /app/index.html"
    assert target("/a/* /free\n/a/b /forced 301!", "/a/b", page_exists=True) is None
    assert Rules.parse(b"/a /b 301!").has_forced


@pytest.mark.parametrize(
    ("rule", "path"),
    [
        ("/* / 301", "/"),
        ("/* / 301!", "/"),
        ("/* /:splat 301!", "/a/b"),
        ("/* /en/:splat 302", "/en/a"),
        ("/posts/:slug /posts/:slug.html", "/posts/a.html"),
        ("/:a/:b /:b/:a", "/x/y"),
        ("/* /:splat/", "/"),
    ],
)
def test_redirect_that_would_loop_is_skipped(rule, path):
    assert target(rule, path) is None


def test_redirect_that_only_changes_an_existing_pages_trailing_slash_is_skipped():
    assert target("/docs/ /docs 301!", "/docs/", page_exists=True) is None
    assert target("/docs /docs/ 301!", "/docs", page_exists=True) is None
    assert target("/docs old=1 /docs 301!", "/docs?old=1", page_exists=True) == "301 /docs"


def test_later_rules_apply_after_a_looping_redirect_is_skipped():
    assert target("/* /en/:splat 302\n/* /404.html 404", "/en/none") == "404 = /404.html"


@pytest.mark.parametrize(
    ("rule", "path"),
    [
        ("/go/* /:splat", "/go//evil.example/x"),
        ("/go/* /:splat", "/go/\\evil.example"),
        ("/go/* /:splat", "/go/\t/evil.example"),
        ("/go/* /:splat", "/go/a\r\nset-cookie: x"),
        ("/go/* /:splat", "/go/\ud800"),
    ],
)
def test_request_url_cannot_cause_an_open_redirect_or_header_injection(rule, path):
    found = Rules.parse(rule.encode()).target(path, "q=\r\nü", page_exists=False)
    assert isinstance(found, Redirect)
    assert found.location.isascii()
    assert found.location.isprintable()
    assert urlsplit(found.location).netloc == ""
    assert found.location[0] == "/" and found.location[1] not in "/\\"


def test_rules_cannot_match_or_target_internal_paths():
    site = Rules.parse(b"/* /index.html 200!\n", b"/*\n X-A: 1\n ! X-B")
    for path in ("/_dws/", "/_dws", "/_dws/version/x"):
        assert site.target(path, "", page_exists=False) is None
        assert site.target(path, "", page_exists=True) is None
        assert site.headers(path) == []
        assert site.removed(path) == frozenset()
    assert target("/go/* /:splat", "/go/_dws/") is None
    assert target("/go/* /:splat 200", "/go//_dws/figures") is None
    assert target("/go/* /x/:splat", "/go/../_dws/") is None
    site = Rules.parse(b"/a /_dws/\n/_dws/* /a\n/b /x/../_dws/ 200\n/c /%5Fdws/x", b"/_dws/*\n X: 1")
    assert len(site.errors) == 5


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("/api/* https://api.example.com/:splat 200", "requires a target on this site"),
        ("/x http://169.254.169.254/ 404", "requires a target on this site"),
        ("/ /anz 302 Country=au,nz", "conditions such as Country= or Role= are not supported"),
        ("/ /de Language=de", "conditions such as Country= or Role= are not supported"),
        ("/admin/* 200! Role=admin", "conditions such as Country= or Role= are not supported"),
        ("http://blog.example.com:8080/* https://example.com/blog/:splat 301!", "without a port"),
        ("https://*.example.com/* /blog/:splat", "not a valid domain"),
        ("/alone", "missing target"),
        ("/a b.html", "missing target"),
        ("/my page /new", "%20"),
        ("/a /b c", "not a status"),
        ("/a /b 999", "status 999"),
        ("/a /b 304", "status 304"),
        ("/a //cdn.example.com/x", "https://"),
        ("/a https://:splat", "not a valid host"),
        ("/a https://user@example.com/", "not a valid host"),
        ("/a https://müller.example/", "xn--"),
        ("/a https://[::1", "Invalid IPv6 URL"),
        ("/a/*/b/* /:splat", "exactly one *"),
        ("/:a* /b", "share a segment"),
        ("/:a-:b /:b/:a", "more than one placeholder"),
        ("/%E4 /b", "can't decode"),
    ],
)
def test_invalid_redirect_line_is_skipped_and_reported_with_number_and_reason(line, reason):
    site = Rules.parse(f"# one\n{line}\n/ok /there".encode())
    assert len(site.errors) == 1
    assert site.errors[0].startswith("_redirects, line 2: ")
    assert reason in site.errors[0]
    assert site.target("/ok", "", page_exists=False) == Redirect(301, "/there")


NETLIFY_HEADERS = """\
# a path:
/templates/index.html
  # headers for that path:
  X-Frame-Options: DENY
  X-XSS-Protection: 1; mode=block
/static-path/*
  cache-control: max-age=0
  cache-control: no-cache
  cache-control: no-store
/*/_next/static/chunks/*
  cache-control: public
"""
CLOUDFLARE_HEADERS = """\
/*
  Content-Security-Policy: default-src 'self';
/*.jpg
  ! Content-Security-Policy
/movies/:title
  x-movie-name: You are watching ":title"
"""


@pytest.mark.parametrize(
    ("file", "path", "expected"),
    [
        (NETLIFY_HEADERS, "/templates/index.html", {
            "x-frame-options": "DENY", "x-xss-protection": "1; mode=block"}),
        (NETLIFY_HEADERS, "/static-path/a", {"cache-control": "max-age=0, no-cache, no-store"}),
        (NETLIFY_HEADERS, "/static-path", {"cache-control": "max-age=0, no-cache, no-store"}),
        (NETLIFY_HEADERS, "/a/b/_next/static/chunks/c.js", {"cache-control": "public"}),
        (NETLIFY_HEADERS, "/", {}),
        (CLOUDFLARE_HEADERS, "/a", {"content-security-policy": "default-src 'self';"}),
        (CLOUDFLARE_HEADERS, "/a.jpg", {}),
        (CLOUDFLARE_HEADERS, "/movies/A\r\nB", {
            "content-security-policy": "default-src 'self';", "x-movie-name": 'You are watching "A%0D%0AB"'}),
        ("/*\n A: 1\n B: 2\n/x\n a: 3", "/x", {"a": "3", "b": "2"}),
        ("assets/*\n A: 1\n*.css\n B: http://x:y/", "/assets/a.css", {"a": "1", "b": "http://x:y/"}),
        ("/*\n\tA:\t1\t2 \t", "/x", {"a": "1 2"}),
    ],
)  # fmt: skip
def test_netlify_and_cloudflare_header_rules_give_the_expected_headers(file, path, expected):
    assert headers(file, path) == expected


def test_header_stays_removed_unless_a_later_rule_sets_it_again():
    site = Rules.parse(b"", b"/*\n ! Cache-Control\n !X-A\n/x\n Cache-Control: no-store")
    assert site.removed("/y") == {"cache-control", "x-a"}
    assert site.removed("/x") == {"x-a"}
    assert site.headers("/x") == [("cache-control", "no-store")]


@pytest.mark.parametrize(
    "line",
    [
        "Content-Length: 5", "! ETag", "! Vary", "Transfer-Encoding: chunked", "Location: /x",
        "Set-Cookie: a=b", "no colon", "two words: x", "Empty:", ": x", "! A: b", "X-A: a\x00b",
        "X-A: a\x0bb", "X-A: “self”",
    ],
)  # fmt: skip
def test_reserved_or_malformed_header_is_skipped_and_reported(line):
    site = Rules.parse(b"", f"/*\r\n  {line}\r\n  X-Good: 1".encode())
    assert len(site.errors) == 1
    assert site.errors[0].startswith("_headers, line 2: ")
    assert site.headers("/") == [("x-good", "1")]
    assert site.removed("/") == frozenset()


def test_headers_under_a_missing_or_invalid_path_are_ignored():
    site = Rules.parse(b"", b"X-Lost: 1\n/a\n X-A: 1\nhttps://x.example/*\n X-B: 1\n/_dws/*\n X-C: 1")
    places = [fault.partition(":")[0] for fault in site.errors]
    assert places == ["_headers, line 1", "_headers, line 4", "_headers, line 6"]
    assert site.headers("/a") == [("x-a", "1")]


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_rule_files_are_parsed_in_common_encodings_and_line_endings(encoding, end):
    site = Rules.parse(
        end.join(["/alt  /straße  301 ", "", "/größe/*\t/neu"]).encode(encoding),
        end.join(["/größe/*", "\tX-A: 1"]).encode(encoding),
    )
    assert site.errors == []
    assert site.target("/alt", "", page_exists=False) == Redirect(301, "/stra%C3%9Fe")
    assert site.target("/größe/x", "", page_exists=False) == Redirect(301, "/neu")
    assert site.headers("/größe/x") == [("x-a", "1")]


def test_rule_file_limits_are_enforced_and_reported():
    many = "".join(f"/{number} /there\n" for number in range(rules.RULES_MAX + 5)).encode()
    site = Rules.parse(many, many.replace(b" /there", b"\n X: 1"))
    assert len(site.errors) == 2
    assert site.target("/1999", "", page_exists=False) == Redirect(301, "/there")
    assert site.target("/2000", "", page_exists=False) is None
    assert site.headers("/1999") == [("x", "1")]
    assert site.headers("/2000") == []

    large = b"/a /b\n" + b"#" * rules.FILE_MAX_BYTES
    assert "file too large" in Rules.parse(large).errors[0]
    assert "line too long" in Rules.parse(b"/a /" + b"b" * rules.LINE_MAX).errors[0]

    site = Rules.parse(b"", b"/\n X: 0\n" + b" X: " + b"1" * 5_000 + b"\n X: " + b"2" * 5_000 + b"\n X: 3")
    assert len(site.errors) == 1
    assert site.headers("/") == [("x", f"0, {'1' * 5_000}, 3")]

    junk = Rules.parse(b"junk\n" * 1_000)
    assert len(junk.errors) == rules.ERRORS_MAX + 1
    assert junk.errors[-1] == "and 900 more errors"
    assert "too many lines" in Rules.parse(b"", b"/\n" + b" X: 1\n" * rules.LINES_MAX).errors[0]


# The obvious way to match, on paths of few letters so that much matches.

words = st.sampled_from(["a", "b", "ab", "ba"])
placeholder = st.builds("{}{}".format, st.sampled_from([":x", ":y", ":z"]), st.sampled_from(["", ".a", "-b"]))
starred = st.one_of(st.just("*"), st.builds("{}*{}".format, words, st.sampled_from(["", "a", "/b", "/*b"])))
patterns = st.builds(
    lambda before, star, after, slash: "/" + "/".join([*before, *star, *after]) + slash,
    st.lists(st.one_of(words, placeholder), max_size=3),
    st.lists(starred, max_size=1),
    st.lists(st.one_of(words, placeholder), max_size=2),
    st.sampled_from(["", "/"]),
).map(lambda text: re.sub("/+", "/", text))
letters = st.sampled_from(["/", "/", "a", "b", ".a", "-b"])
paths = st.lists(letters, max_size=12).map(lambda parts: "/" + "".join(parts))


def slow_match(pattern: str, path: str) -> bool:
    pattern = pattern.removesuffix("/")
    expression = re.escape(pattern)
    # A hyphen continues the name of a placeholder.
    expression = re.sub(r":[xyz](\\-b)?", "[^/]+", expression)
    # A segment "*" stands for any number of segments, also for none.
    expression = re.sub(r"/\\\*(?=/|$)", "(?:/.*)?", expression).replace(r"\*", ".*")
    return re.fullmatch(expression + ("" if re.search(r"\*[^/]*$", pattern) else "/?"), path) is not None


@given(st.lists(patterns, max_size=6), paths)
@example(["/:x-b"], "/a")
def test_rule_index_finds_the_same_rules_as_a_linear_search(texts, path):
    index = RuleIndex((Pattern(text), text) for text in texts)
    assert [text for text, _ in index.matching(path)] == [text for text in texts if slow_match(text, path)]


@given(patterns, paths)
def test_substituting_wildcard_captures_reproduces_the_path(text, path):
    found = Pattern(text).match(path)
    if found is not None and len(set(re.findall(":[xyz]", text))) == len(re.findall(":[xyz]", text)):
        if text.count("*") == 1:
            text = text.replace("*", found["splat"])
        for name, value in found.items():
            text = text.replace(f":{name}", value)
        if "*" not in text:
            assert re.sub("/+", "/", text).strip("/") == re.sub("/+", "/", path).strip("/")


sources = patterns.filter(lambda text: text.count("*") < 2)
targets = st.lists(st.sampled_from(["/", "a", "b", ":splat", ":x", ":y", ".a"]), max_size=6).map(
    lambda parts: re.sub("/+", "/", "/" + "".join(parts))
)


@given(sources, targets, paths)
def test_single_rule_never_causes_a_redirect_loop(source, aim, path):
    site = Rules.parse(f"{source} {aim}".encode())
    for _ in range(30):
        found = site.target(path, "", page_exists=False)
        if found is None:
            return
        path = unquote(found.location)
    raise AssertionError(f"still going at {path}")


pieces = st.sampled_from(
    ["/", "*", ":splat", ":a", "a", "ü", "%", "%2e", "%0d", "..", "_dws", "\\", "//", "https://x.example",
     "?a=:a", "#", " ", "\t", "\n", "\r", "\x00", " 200", " 301!", " a=:a ", "X-A: ", "! X", "  ", "\u2028"]
)  # fmt: skip
texts = st.lists(pieces, max_size=30).map("".join)


@given(texts, texts, st.binary(max_size=20), texts, texts)
def test_no_rule_or_request_can_inject_a_header_or_reach_internal_paths(file, header, junk, path, query):
    path = "/" + path
    site = Rules.parse(file.encode() + junk + b"\n/* /:splat", header.encode() + junk + b"\n/*\nX-B: :splat")
    found = site.target(path, query, page_exists=False)
    if isinstance(found, Redirect):
        assert found.location.isascii() and found.location.isprintable() and " " not in found.location
        there = urlsplit(found.location)
        assert found.location.startswith("https://x.example/") or (there.scheme, there.netloc) == ("", "")
        assert not unquote(there.path).startswith("/_dws/")
    elif found is not None:
        assert found.path.startswith("/") and not found.path.startswith(("//", "/_dws/"))
    for name, value in site.headers(path):
        assert re.fullmatch(r"[!-9;-~]+", name) and value.isascii() and value.isprintable()


HOST_RULES = b"""
https://WWW.apex.test/* https://apex.test/:splat 301!
http://apex.test/* https://apex.test/:splat 308!
https://docs.test/api/* 200
https://docs.test /docs/index.html 200!
/same https://apex.test/same 302!
"""


@pytest.mark.parametrize(
    ("origin", "path", "expected"),
    [
        ("https://www.apex.test", "/x", Redirect(301, "https://apex.test/x")),
        ("http://www.apex.test", "/x", None),
        ("http://apex.test", "/x", Redirect(308, "https://apex.test/x")),
        ("https://apex.test", "/x", None),
        ("", "/x", None),
        ("https://docs.test", "/", Rewrite(200, "/docs/index.html")),
        ("https://docs.test", "/api/a", Rewrite(200, "/api/a")),
        ("https://docs.test", "/same", Redirect(302, "https://apex.test/same")),
        ("https://apex.test", "/same", None),
    ],
)
def test_a_host_rule_matches_its_scheme_and_domain(origin: str, path: str, expected: object) -> None:
    site = Rules.parse(HOST_RULES)
    assert (site.errors, site.hosts) == ([], {"www.apex.test", "apex.test", "docs.test"})
    assert site.target(path, "", page_exists=False, origin=origin) == expected


GONE = Rewrite(404, "/404.html")


@pytest.mark.parametrize(
    ("file", "path", "expected"),
    [
        *((f"/* /index.html {it}", "/api/a", None) for it in ("200", "200!", "404", "302")),
        ("/:lang/* /index.html 200!", "/api/a", None),
        ("/* /index.html 200!\n/api/a /404.html 404", "/api/a", GONE),
        ("/api/* /.netlify/functions/:splat 200!\n/api/a /404.html 404", "/api/a", GONE),
        ("/*.env /404.html 404!", "/api/a.ENV", GONE),
        ("/* https://b.test/:splat 308!", "/api/A", Redirect(308, "https://b.test/api/A")),
        *(
            ("/api/Ab /404.html 404", it, GONE)
            for it in ("/api/aB/", "/api/ab;x=1", "/api/x/..;/ab", "/api/ab\\")
        ),
        ("/api/ab /404.html 404", "/api/abc", None),
        ("/api/open/* 200\n/api/* /404.html 404", "/api/open/A", Rewrite(200, "/api/open/A")),
        ("/api/open/* 200\n/api/* /404.html 404", "/api/open/..;/a", GONE),
        ("/api/admin /login 302!", "/api/Admin", Redirect(302, "/login")),
        ("/api/users /api/Users 301!", "/api/Users", None),
        ("/api/a/:id /api/b?id=:id 200", "/api/a/1&2", Rewrite(200, "/api/b", "id=1%262")),
    ],
)
def test_app_gets_the_rules_that_are_meant_for_it(file, path, expected):
    assert Rules.parse(file.encode()).app_target(path, "", "/api") == expected


def test_rules_are_truncated_only_if_a_file_is_too_long():
    assert not Rules.parse(headers=b"/a\n  the rest is ignored: x").is_truncated
    assert Rules.parse(redirects=b"/a /b\n" * (rules.RULES_MAX + 1)).is_truncated
    assert Rules.parse(headers=b"/a\n  A: b\n" * (rules.RULES_MAX + 1)).is_truncated
