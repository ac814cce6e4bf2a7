"""Which changes of files and rule files lose a guard or publish a file."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dws.routing import readers as module
from dws.routing.exposures import exposure_of, lost_backend_guard, widens
from dws.routing.readers import Readers
from dws.tenancy.config import ClusterConfig, PasswordSetting
from dws.tenancy.records import Bucket, Domain, Rule

ANN, BOB = ({"/s/_headers": b"/a/*\n Basic-Auth: %s:one" % user} for user in (b"ann", b"bob"))
BLOCKED = {"/s/_redirects": b"/a/* /404.html 404!"}
TO_HTTPS = b"http://s.test/* https://s.test/:splat 301!\n"
STATE = "/s/w/_dws-releases/state"
DEPLOYED = {"/s/_dws-releases/state": None}
OFFICE = ("192.0.2.0/24",)


def readers(files=(), *rules, public=False, domain=True, password=False, apps=()):
    config = ClusterConfig()
    config.buckets["s"] = Bucket("s", public=public)
    config.domains = {"s.test": Domain("s.test", "/s/", rules=rules)} if domain else {}
    config.passwords = {("/s/", False): PasswordSetting("/s/")} if password else {}
    return Readers(config, dict(files), apps)


@pytest.mark.parametrize(("before", "after", "source"), [
    (readers(), readers(ANN), None),
    (readers(ANN), readers(BOB), None),
    (readers(ANN), readers(password=True), None),
    (readers(ANN), readers({}, Rule(path="/a", allow=OFFICE)), None),
    (readers(ANN), readers(), "/s/_headers"),
    (readers(ANN), readers(DEPLOYED), "/s/_headers"),
    (readers(ANN, domain=False), readers(domain=False), "/s/_headers"),
    (readers(DEPLOYED), readers(), "/s/_dws-releases/state"),
    (readers(BLOCKED), readers(), "/s/_redirects"),
    (readers(BLOCKED), readers({"/s/_redirects": TO_HTTPS}), "/s/_redirects"),
    (readers({"/s/_redirects": b"https://s.test/a/* / 404!"}), readers(), "/s/_redirects"),
    (readers({"/s/_redirects": b"http://s.test/a/* / 404!"}), readers(), "/s/_redirects"),
    (readers(BLOCKED), readers(domain=False), None),
    (readers({"/s/_redirects": b"/a/* /b/:splat 301!"}), readers(), None),
    (readers(password=True), readers(), "dws password set /s/"),
    (readers(apps=["/s/a/"]), readers(), ""),
    (readers(domain=False), readers(), ""),
    (readers(domain=False), readers(DEPLOYED), None),
])  # fmt: skip
def test_exposure_names_the_lost_guard(before, after, source):
    found = exposure_of(before, after, "/s/a/x", "/s/a/x")
    assert (found and found.source[: len(source or "")]) == source


@pytest.mark.parametrize("guard", [{"block": True}, {"allow": OFFICE}, {"respond": 403}])
@pytest.mark.parametrize(
    ("target", "is_lost"),
    [("/s/b/x", True), ("/s/old/x", True), ("/s/a/y", False), ("/s/hr/x", False), ("/t/x", False)],
)
def test_move_keeps_the_rule_of_a_domain_or_gets_another_guard(guard, target, is_lost):
    rules = Rule(path="/a", **guard), Rule(path="/hr", block=True), Rule(path="/old/*", redirect="/")
    now = readers({}, *rules)
    now.config.buckets["t"] = Bucket("t", public=False)
    assert bool(exposure_of(now, now, "/s/a/x", target)) == is_lost


@pytest.mark.parametrize(
    ("path", "is_lost"), [("/*", True), ("/*.pdf", True), ("/w/a/*", True), ("/a/*", False)]
)
def test_release_loses_a_password_from_above_its_site(path, is_lost):
    before = readers({"/s/_headers": f"{path}\n Basic-Auth: ann:one".encode()})
    assert bool(exposure_of(before, readers(), STATE, STATE)) == is_lost


@pytest.mark.parametrize("files", [ANN, BLOCKED])
@pytest.mark.parametrize("app", ["/s/", "/s/a/", "/s/a/b/"])
def test_app_loses_the_guard_of_a_rule_file(files, app):
    before, after = readers(files, apps=[app]), readers(apps=[app])
    assert any(lost_backend_guard(before, after, it) for it in before.examples("/s/"))
    assert not any(lost_backend_guard(before, before, it) for it in before.examples("/s/"))


def test_another_password_widens_a_file_but_an_unchanged_one_does_not():
    assert widens(readers(ANN), readers(BOB), "/s/a/x")
    assert not widens(readers(ANN), readers(ANN), "/s/a/x")


_PIECES = st.sampled_from(
    ["a", "A", "ab", "ba", "x", "y", "7", "-", ".", "/", ".html", "index", "é", "e\u0301"]
)
_PATHS = st.lists(_PIECES, min_size=1, max_size=3).map(lambda it: "/" + "".join(it))
_PATTERNS = st.tuples(st.sampled_from(["/", "/*", "/:id/"]), _PATHS, st.sampled_from(["", "*"])).map(
    lambda it: it[0] + it[1][1:] + it[2]
)


@given(st.tuples(_PATTERNS, _PATTERNS, _PATTERNS), st.lists(_PATHS, min_size=30, max_size=60))
def test_names_of_one_shape_have_the_same_readers(patterns, paths):
    files = {
        "/s/_headers": f"{patterns[0]}\n Basic-Auth: ann:one".encode(),
        "/s/_redirects": f"{patterns[1]} / 404!".encode(),
    }
    exact, shaped = (readers(files, Rule(path=patterns[2], block=True)) for _ in range(2))
    for number in range(module._UNSHAPED_NAMES):
        shaped.is_open(f"/t/{number}")
    for name in (f"/s{it}" for it in paths):
        assert (shaped.is_open(name), shaped.guards(name)) == (exact.is_open(name), exact.guards(name)), name


def test_matcher_is_not_asked_for_each_of_many_similar_files(monkeypatch):
    now, asked, ways = readers({}, Rule(path="/*.pdf", block=True)), [], Readers.ways
    monkeypatch.setattr(Readers, "ways", lambda self, name, **options: asked.append(name) or ways(self, name))
    assert not any(now.is_open(f"/s/d{it}/report-{it}.pdf") for it in range(2000))
    assert len(asked) < 200
