"""A site owner's tasks on a real cluster: domains, messages, previews, quotas and what visitors get."""

import json
import time
from collections.abc import Callable
from pathlib import Path
from urllib.parse import urlsplit

import msgspec
import pytest

import dws
from dws.deploy import store
from dws.deploy.deploy import ClientLink
from dws.protocol.names import ALL_KINDS, CONFIG_PREFIX
from dws.protocol.releases import DEPLOY, blob_name, claim_name, pack_state, state_name
from dws.protocol.roles import WRITE
from tests.cluster.actions import Shell, write_tree
from tests.support.launcher.launch import Cluster
from tests.support.launcher.transports import both_transports, both_transports_in_release
from tests.support.waiting import until
from tests.web.sites.client import Answer, ask

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

LARGE = bytes(range(256)) * 9000
PNG = b"\x89PNG\r\n\x1a\n" + bytes(40)
Get = Callable[..., Answer]


@pytest.fixture
def client(shared_cluster: Cluster) -> dws.Client:
    return shared_cluster.admin


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def run(shared_cluster: Cluster) -> Shell:
    return Shell(shared_cluster, DWS_PUBLIC_URL=shared_cluster.gateway)


@pytest.fixture
def get(shared_cluster: Cluster) -> Get:
    """Return a function that requests a URL from the test's gateway, whatever the URL's host."""

    def get(url: str, method: str = "GET", body: bytes | None = None, **fields: str) -> Answer:
        host = urlsplit(url).netloc
        return ask(shared_cluster.gateway + url.partition(host)[2], method, body, host=host, **fields)

    return get


def job(shared_cluster: Cluster, name: str) -> dict[str, str]:
    """Return the settings of a CI job whose access key may deploy the site of the same name."""
    token = shared_cluster.admin.create_access_key(name, deploy=[f"/{name}"]).token
    return {"DWS_KEYS": "", "DWS_GATEWAY": shared_cluster.gateway, "DWS_TOKEN": token}


@both_transports
def test_one_command_publishes_a_private_bucket_on_its_domains(
    run: Shell, get: Get, shared_cluster: Cluster
) -> None:
    write_tree("site", {"index.html": b"shop", "health.html": b"Our health services"})
    urls = run("deploy site --to /shop --domain Shop.test --domain bücher.test").stdout.splitlines()[1:]
    port = urlsplit(shared_cluster.gateway).port
    assert urls == [f"http://shop.test:{port}/", f"http://xn--bcher-kva.test:{port}/"]
    assert [get(url).body for url in urls] == [b"shop", b"shop"]
    assert get("http://shop.test/health").body == b"Our health services"
    assert get(f"{shared_cluster.gateway}/shop/").status == 401
    later = run("deploy site --to /shop --json", **job(shared_cluster, "shop"))
    assert json.loads(later.stdout)["urls"] == urls
    if shared_cluster.uses_tunnel:
        return  # The gateway's own URL gives the scheme and the port.
    assert "\nhttps://shop.test/\n" in run("deploy site --to /shop", DWS_PUBLIC_URL="https://gw.test").stdout
    assert "set DWS_PUBLIC_URL" in run("deploy site --to /shop", DWS_PUBLIC_URL="").stderr


@both_transports
def test_deploy_names_the_domains_that_redirect_to_the_site(
    run: Shell, shared_cluster: Cluster, client: dws.Client
) -> None:
    write_tree("site", {"index.html": b"cafe"})
    client.add_domain("www.cafe.test", redirect_to="https://cafe.test")
    client.add_domain("bar.test", to="/bar")
    client.add_domain("www.bar.test", redirect_to="https://bar.test")
    first = run("deploy site --to /cafe --domain cafe.test")
    assert "www.cafe.test redirects to https://cafe.test" in first.stderr
    later = run("deploy site --to /cafe --json", **job(shared_cluster, "cafe"))
    assert json.loads(later.stdout)["redirects"] == ["www.cafe.test"]


def test_an_existing_folder_keeps_its_visibility(client: dws.Client) -> None:
    client.put({"/Old_Site/a": b""})
    site = dws.Site(client, "/Old_Site")
    site.deploy(write_tree("site", {"a": b"1"}), domains=["old.test"])
    assert (client.bucket("Old_Site").public, [it.host for it in site.domains()]) == (True, ["old.test"])


@both_transports
def test_a_deploy_with_a_bad_domain_or_option_changes_nothing(
    run: Shell, shared_cluster: Cluster, client: dws.Client
) -> None:
    write_tree("site", {"index.html": b""})
    client.put({"/there/a": b""})
    client.add_domain("taken.test", to="/there")

    def stored() -> list[object]:
        # Elsewhere, the locks of earlier tests expire and the gateway records its traffic.
        prefixes = "/fresh", "/there", CONFIG_PREFIX
        return [client.audit_log(), *(list(client.list(it, kinds=ALL_KINDS)) for it in prefixes)]

    before, gateway, no_token = stored(), shared_cluster.gateway, {"DWS_TOKEN": ""}
    for line, code, why, settings in (
        ("/fresh --domain ok.test --domain bad_host", 2, "invalid host name", {}),
        ("/fresh --domain taken.test", 1, "already leads to /there/", {}),
        ("/fresh --domain ok.test", 6, "requires the admin role", {"role": WRITE}),
        ("/there --domain ok.test", 6, "requires the admin role", {"role": WRITE}),
        (f"/fresh --domain ok.test --gateway {gateway}", 2, "not possible through a gateway", no_token),
        ("/fresh --domain ok.test --preview-name=", 2, "invalid preview name", {}),
        (f"/fresh --domain ok.test -m {'x' * 1001}", 2, "message is too long", {}),
    ):
        assert why in run(f"deploy site --to {line}", code=code, **settings).stderr
    with pytest.raises(dws.BadRequest, match="keep"):
        dws.Site(client, "/fresh").deploy("site", keep=0)
    assert stored() == before


@both_transports
def test_changes_record_their_message_key_and_audit_entry(
    run: Shell, shared_cluster: Cluster, client: dws.Client
) -> None:
    since, ci, site = time.time(), job(shared_cluster, "audited"), dws.Site(client, "/audited")
    write_tree("one", {"a": b"1"})
    run("deploy one --to /audited -m 'First \x1b[31m\n\nDetails'", **ci)
    assert "message was not stored" in run("deploy one --to /audited -m again", **ci).stderr
    site.release(site.deploy(write_tree("two", {"a": b"2"}), preview=True).release.number)
    run("rollback /audited", **ci)
    site.deploy("two", preview="x")
    run("releases /audited --remove-preview x", **ci)
    assert "audited  First \\x1b[31m..." in run("releases /audited").stdout
    first, second = site.releases()
    assert (first.key_name, first.message, second.key_name) == ("audited", "First \x1b[31m\n\nDetails", "")
    entries = [(it.action, it.by) for it in client.audit_log(since) if it.target == "/audited/"]
    key, user = "access key audited", second.by
    assert entries == [
        ("deploy", key), ("deploy", user), ("release", user), ("rollback", key), ("deploy", user),
        ("preview rm", key),
    ]  # fmt: skip


@both_transports
def test_the_files_of_a_release_are_listed_and_downloaded(run: Shell, client: dws.Client) -> None:
    files = {"a b/ü.txt": b"1", "empty": b"", "large": LARGE, "same": b"1"}
    client.put({"/files/old": b"old"})
    write_tree("site", files)
    run("deploy site --to /files")
    listed = run.json("releases /files --files")
    assert {it["path"][1:]: it["bytes"] for it in listed} == {path: len(it) for path, it in files.items()}
    run("releases /files --download copy")
    assert {path: Path("copy", path).read_bytes() for path in files} == files
    assert "not an empty directory" in run("releases /files 1 --download copy", code=2).stderr
    run("releases /files 1 --download first")
    assert Path("first/old").read_bytes() == b"old"
    assert "no preview named 'x'" in run("releases /files x --files", code=1).stderr


@both_transports
def test_named_preview_keeps_its_url_across_deploys_until_it_is_removed(
    run: Shell, get: Get, client: dws.Client
) -> None:
    site = dws.Site(client, "/branch")
    site.deploy(write_tree("site", {"index.html": b"live"}), domains=["branch.test"])
    blobs = list(client.list(blob_name("/branch", b"")))

    def deploy(text: bytes) -> str:
        write_tree("site", {"docs/index.html": text})
        return run.json("deploy site --to /branch --preview-name feature/x")["preview"]

    url = deploy(b"one")
    assert (urlsplit(url).hostname, urlsplit(url).path[:15]) == ("branch.test", "/_dws-releases/")
    assert [get(url + link).headers["location"] for link in ("", "/docs/?a=1", "/docs/?b", "//x.test")] == [
        "/", "/docs/?a=1", "/docs/?b", "/x.test",
    ]  # fmt: skip
    cookie = get(url).cookie
    assert get("http://branch.test/docs/", cookie=cookie).body == b"one"
    assert deploy(b"two") == url
    assert get("http://branch.test/docs/", cookie=cookie).body == b"two"
    assert [it.path for it in site.files("feature/x")] == ["/docs/index.html", "/index.html"]
    assert site.remove_preview("feature/x") == 3
    assert (get(url).status, get("http://branch.test/docs/", cookie=cookie).status) == (404, 404)
    assert list(client.list(blob_name("/branch", b""))) == blobs


@pytest.mark.parametrize("name", ["direct", "http"])
@pytest.mark.parametrize("size_bytes", [200_000, 2_000_000])
@both_transports_in_release
def test_a_deploy_over_the_quota_leaves_space_for_a_smaller_one(
    run: Shell, shared_cluster: Cluster, client: dws.Client, name: str, size_bytes: int
) -> None:
    bucket = f"{name}-{size_bytes}"
    client.create_bucket(bucket, quota_bytes=3 * size_bytes, history_s=0)
    settings = job(shared_cluster, bucket) if name == "http" else {}
    write_tree("big", {str(it): bytes([it]) * size_bytes for it in range(5)})
    write_tree("small", {"a": b"a" * 2 * size_bytes})
    assert "quota exceeded" in run(f"deploy big --to /{bucket}", code=1, **settings).stderr
    assert client.bucket(bucket).size_bytes == 0
    link = ClientLink(client, f"/{bucket}")
    assert link.take(store.TakeTurn("0" * 32, "bob")).other == ""
    link.take(store.EndTurn("0" * 32))
    run(f"deploy small --to /{bucket}", **settings)


def test_a_full_bucket_answers_507_and_can_be_rolled_back(
    get: Get, shared_cluster: Cluster, client: dws.Client
) -> None:
    site = dws.Site(client, "/full")
    for data in (b"1", b"2"):
        site.deploy(write_tree("site", {"a": data}))
    client.set_bucket("full", quota_bytes=1)
    token, step = job(shared_cluster, "full")["DWS_TOKEN"], msgspec.msgpack.encode(store.Store([b"3"]))
    answer = get(f"{shared_cluster.gateway}{DEPLOY}/full/", "POST", step, authorization=f"Bearer {token}")
    assert (answer.status, b"may hold 1 bytes" in answer.body) == (507, True)
    assert site.rollback().shown == 1


@both_transports
def test_a_deploy_that_loses_the_front_page_is_refused(run: Shell, shared_cluster: Cluster) -> None:
    write_tree("site", {"public/index.html": b""})
    ci = job(shared_cluster, "wrong")
    assert "front page" not in run("deploy site/public --to /wrong", **ci).stderr
    assert "has no index.html" in run("deploy site --to /wrong", 8, **ci).stderr
    write_tree("moved", {"en/index.html": b"", "_redirects": b"/ /en/ 302"})
    run("deploy moved --to /wrong", **ci)
    run("deploy site --to /wrong --allow-losses", **ci)
    assert not run("deploy site --to /wrong", **ci).stderr


def test_release_cookie_is_omitted_without_a_grace_period_or_if_disabled(
    get: Get, client: dws.Client
) -> None:
    def headers(**fields: str) -> tuple[str | None, str | None]:
        answer = get("http://cookie.test/", accept="text/html", **fields)
        return answer.headers["set-cookie"], answer.headers["vary"]

    site = dws.Site(client, "/cookie")
    site.deploy(write_tree("site", {"index.html": b"1"}), domains=["cookie.test"], keep=1, grace_s=0)
    assert headers() == (None, None)
    site.deploy("site", grace_s=600)
    cookie, vary = headers()
    assert (cookie.startswith("dws-release-"), "Secure" in cookie, vary) == (True, False, "cookie")
    site.deploy(write_tree("site", {"_headers": b"/*\n  ! Set-Cookie\n"}))
    assert headers() == (None, None)
    assert "Max-Age=0" in headers(cookie=cookie.partition(";")[0])[0]
    preview = site.deploy(write_tree("site", {"index.html": b"2"}), preview=True).release.preview_path
    assert headers() == (None, "cookie")
    assert get("http://cookie.test/", cookie=get(f"http://cookie.test{preview}").cookie).body == b"2"


def test_url_with_a_trailing_slash_redirects_to_the_html_page(get: Get, client: dws.Client) -> None:
    files = {"about.html": b"about", "both.html": b"", "both/index.html": b"folder", "secret.html": b""}
    files["_headers"] = b"/secret.html\n  Basic-Auth: a:b\n"
    dws.Site(client, "/slash").deploy(write_tree("site", files), domains=["slash.test"])
    assert get("http://slash.test/about/?a=1").headers["location"] == "/about?a=1"
    paths = ("about", "about/", "both/", "secret/", "none/")
    assert [get(f"http://slash.test/{path}").status for path in paths] == [200, 302, 200, 401, 404]


def test_content_type_of_a_png_without_a_suffix_is_detected(get: Get, client: dws.Client) -> None:
    files = {"logo": PNG, "photo": PNG + LARGE, "logo.unknown": PNG, "page": b"<html>", "icon": b"<svg>"}
    client.put({f"/put-images/{path}": data for path, data in files.items()})
    client.add_domain("put-images.test", to="/put-images")
    dws.Site(client, "/images").deploy(write_tree("site", files), domains=["images.test"])
    for host in ("images.test", "put-images.test"):
        for method in ("HEAD", "GET"):
            types = [get(f"http://{host}/{path}", method).headers["content-type"] for path in files]
            assert types == ["image/png"] * 2 + ["application/octet-stream"] * 3


@both_transports
def test_host_rules_apply_among_the_domains_of_a_site(run: Shell, get: Get) -> None:
    rules = b"https://www.apex.test/* https://apex.test/:splat 301!\n"
    rules += b"http://www.apex.test/* http://apex.test/:splat 301!\n"
    write_tree("site", {"index.html": b"", "_redirects": rules})
    assert "rules for www.apex.test" in run("deploy site --to /apex --domain apex.test").stderr
    assert not run("deploy site --to /apex --domain www.apex.test").stderr
    answer = get("http://www.apex.test/x")
    assert (answer.status, answer.headers["location"]) == (301, "http://apex.test/x")
    assert get("http://apex.test/").status == 200


@both_transports
def test_deploy_leaves_out_hidden_files_unless_they_are_included(run: Shell, client: dws.Client) -> None:
    write_tree("site", dict.fromkeys(["a", ".env", ".git/config", ".well-known/b", ".well-known/.c"], b""))
    site = dws.Site(client, "/dots")
    assert (
        "left out hidden files: /dots/.env, /dots/.git/, /dots/.well-known/.c;"
        in run("deploy site --to /dots").stderr
    )
    assert [file.path for file in site.files()] == ["/.well-known/b", "/a"]
    assert not site.deploy("site").is_new
    assert "left out" not in run("deploy site --to /dots --no-hidden").stderr
    assert "3 files" in run("deploy site --to /dots --exclude !.env").stdout
    assert "5 files" in run("deploy site --to /dots --include-hidden").stdout
    assert not site.deploy("site", include_hidden=True).is_new
    run("deploy site --to /dots --include-hidden --no-hidden", code=2)


def test_new_domain_serves_neither_private_pages_nor_private_releases(get: Get, client: dws.Client) -> None:
    client.create_bucket("vault")
    client.put({"/vault/db.sql": b"private"})
    site, draft = dws.Site(client, "/vault"), write_tree("draft", {"draft.pdf": b"private"})
    with pytest.raises(dws.Refused, match="would publish private files such as /vault/db"):
        site.deploy(draft, preview=True, domains=["vault.test"])
    site.deploy(draft)
    site.deploy(write_tree("site", {"a.js": b"a"}), domains=["vault.test"])
    statuses = [get(f"http://vault.test/{path}").status for path in ("a.js", "db.sql", "draft.pdf")]
    assert statuses == [200, 404, 404] and len(site.releases()) == 2


@pytest.mark.parametrize("name", ["new-state", "old-state"])
def test_release_made_from_existing_pages_serves_only_formerly_public_pages(
    get: Get, client: dws.Client, name: str
) -> None:
    client.create_bucket(name)
    client.add_domain(f"www.{name}.test", to=f"/{name}/www")
    client.put({f"/{name}/db.js": b"private", f"/{name}/www/old.js": b"public"})
    site = dws.Site(client, f"/{name}")
    state = site.deploy(write_tree("site", {"a.js": b"a"}), domains=[f"{name}.test"], allow_losses=True).after
    if name == "old-state":
        state = msgspec.structs.replace(state, public_prefixes=msgspec.UNSET)
        client.put({state_name(site.prefix): pack_state(state)})
    answers = [get(f"http://{name}.test/{path}", sec_fetch_dest="script") for path in ("www/old.js", "db.js")]
    assert [it.status for it in answers] == [200, 404]
    with pytest.raises(dws.Refused, match="which was private"):
        site.release(1)
    client.remove([f"/{name}/db.js"])
    client.put({f"/{name}/www/later.sql": b"hidden"})
    with pytest.raises(dws.Refused, match="while a release hid it"):
        site.rollback()
    assert site.release(1).shown == 1


def test_state_from_another_cluster_publishes_no_hidden_page(get: Get, client: dws.Client) -> None:
    client.put({"/copied/old.js": b"public"})
    site = dws.Site(client, "/copied")
    state = site.deploy(write_tree("site", {"a.js": b"a"}), domains=["copied.test"]).after
    copied = msgspec.structs.replace(state, replaced_version=dws.make_version(99, 0))
    client.put({"/copied/db.js": b"hidden", state_name("/copied"): pack_state(copied)})
    assert get("http://copied.test/db.js", sec_fetch_dest="script").status == 404
    assert site.deploy(write_tree("site", {"a.js": b"b"})).after.replaced_version == 0


def test_refused_and_interrupted_deploys_give_their_quota_back(
    client: dws.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def stored_bytes() -> int:
        return sum(it.record.size for it in client.version_listing(blob_name("/tight", b"")).versions)

    def interrupted_deploy(*blobs: bytes) -> None:
        for step in (store.TakeTurn("0" * 32, "ann"), store.Store(list(blobs)), store.EndTurn("0" * 32)):
            ClientLink(client, "/tight").take(step)

    client.create_bucket("tight", quota_bytes=1_000_000)
    site = dws.Site(client, "/tight")
    with pytest.raises(dws.Full):
        site.deploy(write_tree("large", {str(it): bytes([it]) * 200_000 for it in range(6)}))
    assert stored_bytes() == 0
    interrupted_deploy(bytes(900_000), b"reused")
    assert site.deploy(write_tree("site", {"a": b"reused", "b": bytes(200_000)})).sent_files == 1
    assert (released_bytes := stored_bytes()) < 201_000
    monkeypatch.setattr(store, "KEEP_WITH_QUOTA_S", 600.0)
    interrupted_deploy(bytes(700_000), b"reused")
    monkeypatch.setattr(store, "KEEP_WITH_QUOTA_S", 0.1)
    ClientLink(client, "/tight").take(store.TakeTurn("0" * 32, "ann"))
    until(lambda: client.stat([claim_name("/tight")]) == [None], "the claim has expired")
    assert stored_bytes() == released_bytes
