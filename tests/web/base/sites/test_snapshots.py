"""New URLs cost no lookup in a deployed site and one in a plain folder, and no change is ever missed."""

import asyncio
import random
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count, product
from threading import Thread

import pytest

import dws
from dws.protocol.messages import List, Locate
from dws.protocol.releases import preview_path
from dws.web.base.content import release_affinity
from dws.web.base.sites import snapshots
from dws.web.sites.static import resolver
from tests.access.test_basic_auth import basic
from tests.web.sites.static import test_pipeline
from tests.web.sites.static.test_pipeline import PASSWORD, TEXT, reads

pytestmark = pytest.mark.slow

cluster, play, sent = test_pipeline.cluster, test_pipeline.play, test_pipeline.sent

NUMBERS = count()
FORMS = ("/new{}", "/new{}/", "/new{}.js", "/a{}/b/c/d/e/f/g/h/i/j.php")
SCRIPT = "Sec-Fetch-Dest: script"
SEGMENTS = ("/a", "/b", "/docs", "/Up", "/missing")


@pytest.fixture(autouse=True)
def no_pause(monkeypatch):
    monkeypatch.setattr(snapshots, "_RECOMPILE_S", 0.0)


async def change(bench, prefix, action):
    """Change a site in a thread, because the gateways must go on confirming invalidations meanwhile."""

    def run():
        with bench.cluster.client() as client:
            return action(dws.Site(client, prefix))

    return await asyncio.to_thread(run)


@pytest.fixture
def deploy(tmp_path):
    async def run(bench, prefix, files, *, home=True, **options):
        folder = tmp_path / str(next(NUMBERS))
        for name, content in (({"index.html": b"home"} if home else {}) | files).items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_bytes(content)
        return await change(bench, prefix, lambda site: site.deploy(folder, allow_public=True, **options))

    return run


async def without_lookups(get, sent, folder="", *fields):
    """Ask for new URLs until they need no lookup, and so use a snapshot. Return the last answers."""
    while True:
        reads(sent)
        answers = [await get(folder + form.format(next(NUMBERS)), *fields) for form in FORMS]
        if not reads(sent)[Locate]:
            return answers
        await asyncio.sleep(0.01)


def test_new_urls_of_deployed_sites_need_no_lookup(play, sent, deploy):
    async def story(bench):
        await deploy(bench, "/free", {"own/404.html": b"own", "team/_headers": PASSWORD, "a.png": b"a"})
        await deploy(bench, "/free/inner", {"404.html": b"old"})
        await deploy(bench, "/free/inner", {"404.html": b"inner", "_redirects": b"/app/* /index.html 200"})
        expected = {
            "": (404, b"<!doc"), "/own": (404, b"own"), "/team": (401, b"this "), "/inner": (404, b"inner"),
            "/inner/app": (200, b"home"),
        }  # fmt: skip
        for root, get in ("", bench.gateway(sites={"h": "/free"})), ("/free", bench.gateway()):
            for folder, answer in expected.items():
                answers = await without_lookups(get, sent, root + folder, SCRIPT)
                assert {(it.status, it.body[:5]) for it in answers} == {answer}, (root, folder)
            await without_lookups(get, sent, root)
            assert (await get(f"{root}/a.png")).body == b"a" and reads(sent)[Locate] == 1

    play(story)


def test_the_next_request_after_a_change_does_not_use_the_old_snapshot(play, sent, deploy):
    async def story(bench):
        await deploy(bench, "/outer/site", {"a.txt": b"one"})
        get = bench.gateway(sites={"h": "/outer/site"})

        async def after(action, path):
            await without_lookups(get, sent)
            await action
            answer = await get(path)
            return answer.body if answer.status == 200 else answer.status

        assert await after(deploy(bench, "/outer/site", {"b.txt": b"two"}), "/b.txt") == b"two"
        assert await after(change(bench, "/outer/site", dws.Site.rollback), "/a.txt") == b"one"
        assert await after(deploy(bench, "/outer/site/x/y", {"c.txt": b"inner"}), "/x/y/c.txt") == b"inner"
        await without_lookups(get, sent)
        assert (await get("/x/y")).status == 302
        rewriting = {"_redirects": b"/c /x/y/c.txt 200", "x/y/c.txt": b"hidden", "d/e/_headers": PASSWORD}
        assert await after(deploy(bench, "/outer/site", rewriting), "/d/e/f/g") == 401
        await without_lookups(get, sent)
        assert (await get("/c")).body == b"inner"

        assert await after(bench.client.put({"/outer/_headers": PASSWORD}), "/new") == 401
        assert await after(bench.client.remove(["/outer/_headers"]), "/new") == 404
        await without_lookups(get, sent)
        bench.gateways[0][0].link.lease.release()
        await bench.client.put({"/outer/_headers": PASSWORD})
        assert (await get("/without-lease")).status == 401

    play(story)


def test_a_snapshot_outlasts_a_lease_that_has_lapsed(play, sent, deploy, monkeypatch):
    async def story(bench):
        await deploy(bench, "/lapsed", {})
        get, link = bench.gateway(sites={"h": "/lapsed"}), bench.gateways[0][0].link
        await without_lookups(get, sent)
        with monkeypatch.context() as patch:
            patch.setattr(link.lease, "covers", lambda lookups: False)
            assert link.snapshots.find(link.watch.config, "/lapsed", "/lapsed/new") is None
        assert link.snapshots.find(link.watch.config, "/lapsed", "/lapsed/new") is not None

    monkeypatch.setattr(release_affinity, "_LOADING_S", 0.0)
    play(story)


@pytest.mark.release
def test_an_error_page_around_a_site_is_served_until_it_expires(play, sent, deploy):
    async def story(bench):
        await deploy(bench, "/around/site", {})
        get = bench.gateway()
        await without_lookups(get, sent, "/around/site")
        await bench.client.put({"/around/404.html": b"around"}, keep_s=1.0)
        assert (await get("/around/site/first")).body == b"around"
        while any(await bench.client.stat(["/around/404.html"])):
            await without_lookups(get, sent, "/around/site")
            await asyncio.sleep(0.05)
        assert (await get("/around/site/last")).body != b"around"

    play(story)


def test_previews_and_replaced_releases_are_served_beside_a_snapshot(play, sent, deploy):
    async def story(bench):
        await bench.client.put({"/tabs/plain.js": b"plain"})
        await deploy(bench, "/tabs", {"old.js": b"old", "both.css": b"old"})
        get = bench.gateway()
        earlier = f"Cookie: {(await get('/tabs/')).header('set-cookie').partition(';')[0]}"
        await deploy(bench, "/tabs", {"both.css": b"live"})
        draft = await deploy(bench, "/tabs", {"both.css": b"draft", "draft.html": b"draft"}, preview=True)
        entered = await get(preview_path("/tabs", draft.after.releases[-1]))
        preview = f"Cookie: {entered.header('set-cookie')}"
        await without_lookups(get, sent, "/tabs")
        for name, fields, body in (
            ("both.css", [], b"live"), ("both.css", [earlier], b"old"), ("both.css", [preview], b"draft"),
            ("old.js", [], b"old"), ("plain.js", [], b"plain"), ("draft.html", [preview], b"draft"),
        ):  # fmt: skip
            assert (await get(f"/tabs/{name}", SCRIPT, *fields)).body == body, (name, fields)
        assert (await get("/tabs/draft.html")).status == 404

    play(story)


@pytest.mark.release
def test_inner_sites_beyond_the_listed_ones_are_found(play, sent, deploy, monkeypatch):
    async def story(bench):
        for folder in ("", "/x", "/y"):
            await deploy(bench, f"/many{folder}", {"name.txt": folder.encode()})
        get = bench.gateway()
        sent.clear()
        for _ in range(20):
            await get(f"/many/new{next(NUMBERS)}")
            await asyncio.sleep(0.005)
        assert any(type(it) is List and it.prefix == "/many/" for it in sent)
        assert (await get("/many/y/name.txt")).body == b"/y"

    monkeypatch.setattr(snapshots, "LIST_MAX_ENTRIES", 2)
    play(story)


def test_a_new_url_of_a_plain_folder_needs_one_lookup(play, sent):
    async def story(bench):
        pages = ("404.html", "a.html", "b/index.html", "c/index.html", "d.html", "e.png")
        await bench.client.put({f"/plain/{name}": TEXT for name in pages})
        get = bench.gateway()
        await get("/plain/first")
        paths = {"/a": 200, "/b": 302, "/c/": 200, "/d/": 302, "/e.png": 200}
        for path, status in (paths | {form.format(0): 404 for form in FORMS}).items():
            reads(sent)
            assert (await get(f"/plain{path}", "Accept-Encoding: gzip")).status == status
            looked_up = [it for it in sent if type(it) is Locate and "/plain/_headers" in it.names]
            assert len(looked_up) == 1, path

    play(story)


@pytest.mark.parametrize("error_page", [pytest.param({}, marks=pytest.mark.release), {"404.html": b"gone"}])
def test_missing_urls_share_a_route_only_if_they_get_the_same_response(play, sent, deploy, error_page):
    files = error_page | {
        "Mixed.html": b"mixed", "docs/index.htm": b"docs", "own/a/404.html": b"own",
        "team/_headers": PASSWORD, "bare.html": b"bare",
        "_headers": b"/*\n  X-All: 1\n/marked/*\n  X-Marked: 1\n/closed*\n  Basic-Auth: ann:one\n",
        "_redirects": b"/:lang/old /new 302\n/find id=:id /docs/:id\n/gone/* /index.html 410\n",
    }  # fmt: skip
    paths = (
        "/none", "/none/", "/a/b/none.php", "/none.js", "/mixed", "/MIXED.html/", "/docs", "/docs/",
        "/own/none", "/own/a/b/none", "/team/none", "/marked/none", "/closed-none", "/de/old", "/find",
        "/find?id=1", "/gone/none", "/staff/none", "/inner", "/inner/none", "/inner/a.txt",
        "/_headers", "/%00", "/missing", "/bare/", "/own/a" + "/x" * 40,
    )  # fmt: skip

    async def story(bench):
        host = f"{(site := f'shared{len(error_page)}')}.example.org"
        await deploy(bench, f"/{site}", files, domains=[host])
        await deploy(bench, f"/{site}/inner", {"a.txt": b"a", "_redirects": b"/:name /a.txt 302"})
        await deploy(bench, f"/{site}/bare", {"a.txt": b"a"}, home=False, allow_losses=True)
        await bench.client.set_password(f"/{site}/staff/", "bob", "a long password")
        get, plain = partial(bench.gateway(), host=host), partial(bench.gateway(), host=host)
        bench.gateways[1][0].link.snapshots.request = lambda *_: None
        await without_lookups(get, sent, "/inner/deep")
        await without_lookups(get, sent, "/bare")
        await without_lookups(get, sent)
        for path, method, fields in product(paths, ("GET", "HEAD", "POST"), ([], [SCRIPT])):
            expected = await plain(path, *fields, method=method)
            assert await get(path, *fields, method=method) == expected, (path, method, fields)

    play(story)


def test_file_skips_the_matcher_only_if_it_gets_the_same_response(play, sent, deploy, monkeypatch):
    folders = ("", "team/", "staff/", "closed/", "marked/", "blocked/", "tagged/", "by-header/")
    names = [folder + name for folder in folders for name in ("a.js", "index.html")]
    control = {
        "team/_headers": PASSWORD, "_redirects": b"/* /index.html 200",
        "_headers": b"/marked/*\n  X-Marked: 1\n/closed/*\n  Basic-Auth: ann:one\n",
    }  # fmt: skip
    rules = [
        dws.Rule(path="/blocked/*", block=True), dws.Rule(path="/tagged/*", response_headers={"X-Tag": "1"}),
        dws.Rule(path="/by-header/*", match_headers={"x-bot": "*"}, block=True),
    ]  # fmt: skip

    async def story(bench):
        host = "direct.example.org"
        await deploy(bench, "/direct", control | dict.fromkeys(names, b"old"), domains=[host])
        get, plain = partial(bench.gateway(), host=host), partial(bench.gateway(), host=host)
        bench.gateways[1][0].link.snapshots.request = lambda *_: None
        old = "Cookie: " + (await plain("/")).header("set-cookie").partition(";")[0]
        await deploy(bench, "/direct", control | dict.fromkeys([*names, "_app/immutable/a.js"], TEXT))
        new = "Cookie: " + (await plain("/")).header("set-cookie").partition(";")[0]
        await bench.client.set_password("/direct/staff/", "bob", "a long password")
        await bench.client.set_domain(host, rules=rules)
        await without_lookups(get, sent)
        with monkeypatch.context() as patch:
            patch.delattr(resolver, "match")
            assert (await get("/marked/a.js", SCRIPT, new)).body == TEXT
        paths = [*names, *folders, "_app/immutable/a.js", "_headers"]
        for path, kind, cookie in product(paths, (SCRIPT, "Accept: text/html"), ([], [old], [new])):
            assert await get(f"/{path}", kind, *cookie) == await plain(f"/{path}", kind, *cookie), path

    play(story)


def random_path(rng, least=1, most=2):
    return "".join(rng.choices(SEGMENTS, k=rng.randint(least, most)))


def random_files(rng, site):
    """Return the files of a release. Every page has a body of its own."""
    path = partial(random_path, rng)
    pages = [path() + rng.choice([".html", "/index.html", ".js", "/404.html"]) for _ in range(8)]
    pages += ["/404.html"] * rng.randint(0, 1)
    redirects = (
        f"{path()}/* {path()}/:splat 200", f"{path()} {path()} 302", f"{path()}/* /404.html 404!",
        f"{path()} id=:id {path()}/:id", f"{path()}/* {rng.choice(pages)} 200", f"{path()}/* /api/:splat 200",
    )  # fmt: skip
    headers = (
        f"{path()}/*\n  X-Folder: {site}", "/*.js\n  X-Script: 1", "/:first\n  X-First: :first",
        f"{path(2)}*\n  Basic-Auth: ann:one", "/*\n  ! Set-Cookie",
    )  # fmt: skip
    return {it[1:]: f"{site} {it} {rng.random()}".encode() for it in pages} | {
        "_redirects": "\n".join(rng.sample(redirects, rng.randint(0, 3))).encode(),
        "_headers": "\n".join(rng.sample(headers, rng.randint(0, 2))).encode(),
        f"{path(2)}/_headers"[1:]: PASSWORD,
    }


class Echo(BaseHTTPRequestHandler):
    """An upstream that tells which request it got."""

    def do_GET(self):
        self.wfile.write(b"HTTP/1.0 200 OK\r\nx-got: %bcontent-length: 0\r\n\r\n" % self.raw_requestline)

    do_HEAD = do_POST = do_OPTIONS = do_GET


@pytest.fixture
def upstream():
    with ThreadingHTTPServer(("127.0.0.1", 0), Echo) as server:
        Thread(target=server.serve_forever, args=(0.01,)).start()
        yield f"127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.parametrize("offset", [0, *(pytest.param(it, marks=pytest.mark.release) for it in (1, 2, 3))])
def test_snapshots_and_shared_routes_change_no_response(play, sent, deploy, upstream, seed, offset):
    rng, site = random.Random(seed + offset), f"/random{offset}"
    host, inner_host = f"random{offset}.example.org", f"inner{offset}.example.org"
    inner = random_path(rng, 1, 1)
    replaced_files, outer_files, inner_files = (random_files(rng, it) for it in ("old", "outer", "inner"))
    names = [f"/{it}" for it in replaced_files | outer_files] + [f"{inner}/{it}" for it in inner_files]
    stems = [it.removesuffix(".html").removesuffix("/index") for it in names]

    async def story(bench):
        await deploy(bench, site, replaced_files, domains=[host])
        fast, plain = bench.gateway(), bench.gateway()
        bench.gateways[1][0].link.snapshots.request = lambda *_: None
        earlier = (await plain("/", host=host)).header("set-cookie").partition(";")[0]
        await deploy(bench, site, outer_files, allow_losses=True)
        await deploy(bench, site + inner, inner_files, allow_losses=True)
        await bench.client.add_domain(inner_host, to=f"{site}{random_path(rng)}/", allow_public=True)
        await bench.client.set_password(f"{site}{random_path(rng, 2)}/", "bob", "long one", allow_losses=True)
        await bench.client.add_proxy(f"{host}/api", [upstream], allow_public=True)
        for folder in ("/new", f"{inner}/new"):
            await without_lookups(partial(fast, host=host), sent, folder)
        fields = (
            SCRIPT, "Accept: text/html", f"Cookie: {earlier}", "Accept-Encoding: gzip",
            f"Authorization: {rng.choice([basic('ann:one'), basic('bob:long one')])}",
        )  # fmt: skip
        statuses = set()
        for _ in range(400):
            stem = rng.choice([random_path(rng, 0, 3), rng.choice(stems)])
            path = stem + rng.choice(["", "", "/", "/none", ".html", ".js", "/x" * 40])
            path = path if stem else f"/{path}"
            path = rng.choice([path] * 6 + [path.upper(), f"/api{path}", f"{path}?id=1", f"{path}%2Fa"])
            name, path = rng.choice([(host, path)] * 3 + [(inner_host, path), ("h", site + path)])
            options = {"host": name, "method": rng.choice(["GET"] * 6 + ["HEAD", "POST", "OPTIONS"])}
            request = path, *rng.sample(fields, rng.randint(0, 3))
            expected = await plain(*request, **options)
            assert await fast(*request, **options) == expected, (request, options)
            statuses.add(expected.status)
        assert {200, 404} <= statuses and 503 not in statuses

    play(story)


def test_a_crawler_does_not_fill_the_cache(play, sent, deploy):
    async def story(bench):
        await deploy(bench, "/crawled", {}, domains=["crawled.example.org"])
        await deploy(bench, "/nameless", {})
        get, cache = bench.gateway(), bench.gateways[0][0].link.cache
        for host, folder in ("crawled.example.org", ""), ("h", "/nameless"), ("h", "/no-site"):
            if folder != "/no-site":
                await without_lookups(partial(get, host=host), sent, folder)
            used_bytes = cache.used_bytes
            for number in range(50):
                assert (await get(f"{folder}/guess{number}/a.php", host=host)).status == 404
            assert cache.used_bytes - used_bytes < 20_000

    play(story)
