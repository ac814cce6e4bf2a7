"""A password protects the address that it was given for, and stays there when the domain changes."""

import json
import re
import shlex
import time

import pytest

import dws
from dws.cli import exits
from dws.config import changing
from dws.protocol.names import reservation_name
from dws.sdk.audited import RecordWrite, write_records
from dws.sdk.password_review import apply_addressed_passwords
from dws.tenancy.audit import AuditEntry
from dws.tenancy.passwords import hash_password
from dws.tenancy.records import SitePassword
from tests.access.upstream import running_upstream
from tests.cluster.sites.test_password_settings import status
from tests.web.console.api_client import Api, fetch, tree

pytestmark = pytest.mark.slow

FILES = {"index.html": b"home", "members/list.csv": b"members"}
LOCKED = FILES | {"_headers": b"/members/*\n  Basic-Auth: ann:file\n"}
BLOCKED = FILES | {"_redirects": b"/members/* / 404!"}


@pytest.fixture
def upstream():
    with running_upstream() as url:
        yield url


class Shop:
    """A deployed site in a private bucket, and its domain."""

    def __init__(self, cluster, directory, files=FILES, has_domain=True):
        self.cluster, name = cluster, cluster.bucket()
        self.folder, self.host, self.directory = f"/{name}/", f"{name}.test", directory / name
        self.deploy(files)
        if has_domain:
            cluster.admin.add_domain(self.host, to=self.folder)

    def deploy(self, files, **options):
        dws.Site(self.cluster.admin, self.folder).deploy(tree(self.directory, files), **options)

    def visit(self, path="/members/list.csv", credentials=""):
        return status(self.cluster.gateway + path, credentials, Host=self.host)


def test_password_is_given_by_address_in_every_front_end(shared_cluster, tmp_path):
    admin, shop = shared_cluster.admin, Shop(shared_cluster, tmp_path)
    admin.add_domain(f"www.{shop.host}", redirect_to=f"https://{shop.host}")
    api = Api(shared_cluster.console, admin.create_access_key(shop.host, admin=True).token)
    admin.set_password(f"{shop.host.upper()}/Members", "ann", "1")
    shared_cluster.command("password", "set", f"https://www.{shop.host}/members/?a=b", "bob", input="1")
    assert api.send("POST", "passwords", path=f"{shop.host}/members", user="cy", password="1").status == 200
    assert [shop.visit(credentials=it) for it in ("", "ann:1", "bob:1", "cy:1")] == [401, 200, 200, 200]
    assert shop.visit("/") == 200
    listed = json.loads(shared_cluster.command("password", "ls", "--json").stdout)
    assert [it["urls"] for it in listed if shop.folder in it["prefix"]] == [[f"{shop.host}/members/"]] * 3
    admin.remove_password(f"{shop.host}/members")
    assert shop.visit() == 200


def test_typo_is_refused_but_a_folder_can_be_protected_before_it_is_filled(shared_cluster, tmp_path):
    admin, shop = shared_cluster.admin, Shop(shared_cluster, tmp_path)
    typos = (f"{shop.folder}Members", f"{shop.host}/member", f"{shop.folder[:-1].upper()}/members")
    for typo in (*typos, f"/{shop.host}/members", f"{shop.host[:-1]}/members"):
        with pytest.raises(dws.Unsafe, match=f"set it for {shop.folder}members/"):
            admin.set_password(typo, "ann", "1")
    for later in (f"{shop.folder}staff", f"{shop.folder}members2", f"git.{shop.host}"):
        admin.set_password(later, "ann", "1")
    admin.set_password(typos[0], "ann", "1", allow_public=True)
    admin.add_domain(f"*.{shop.host}", to=shop.folder)
    with pytest.raises(dws.Unsafe, match=f"set it for {shop.folder}staff/"):
        admin.set_password(f"any.{shop.host}/staff", "bob", "1")


def test_password_that_came_before_its_domain_or_from_the_last_release_applies(shared_cluster, tmp_path):
    admin, shop = shared_cluster.admin, Shop(shared_cluster, tmp_path, has_domain=False)
    admin.set_password(f"{shop.host}/members", "ann", "1")
    admin.add_domain(shop.host, to=shop.folder)
    assert [shop.visit(), shop.visit(credentials="ann:1"), shop.visit("/")] == [401, 200, 200]

    def upgrade(folder):
        record = SitePassword(folder, "bob", salt=b"salt", scrypt=hash_password("2", b"salt"), set_at=1.0)
        admin.internal.run(
            write_records, [RecordWrite.of(record, 0)], AuditEntry(time.time(), "", "password set", "")
        )
        admin.internal.run(apply_addressed_passwords, "dws")
        return shop.visit("/"), shop.visit("/", "bob:2")

    # A folder that has files is no mistaken address.
    admin.put({f"/{shop.host}/a.txt": b"a"})
    assert upgrade(f"/{shop.host}/") == (200, 200)
    admin.remove_password(f"/{shop.host}/")
    assert upgrade(f"/{shop.host.upper()}/") == (401, 200)
    assert {it.prefix for it in admin.passwords() if it.user == "bob"} >= {shop.folder}


def test_moved_domain_keeps_its_proxies_passwords_and_hsts(shared_cluster, tmp_path, upstream):
    admin, shop = shared_cluster.admin, Shop(shared_cluster, tmp_path)
    new = Shop(shared_cluster, tmp_path, FILES | {"new.html": b"new"}, has_domain=False)
    admin.add_proxy(f"{shop.host}/api", [upstream])
    admin.set_password(f"{shop.host}/api", "ann", "1")
    admin.set_domain(shop.host, hsts_s=60)
    with pytest.raises(dws.Unsafe, match="has no files"):
        admin.set_domain(shop.host, to=f"{new.folder}typo")
    with pytest.raises(dws.Unsafe, match="would lose their last guard"):
        admin.set_domain(shop.host, to="/")
    shared_cluster.command("domain", "set", shop.host, "--to", new.folder)
    assert [shop.visit("/new"), shop.visit("/api/"), shop.visit("/api/", "ann:1")] == [200, 401, 200]
    assert [it.hsts_s for it in admin.domains() if it.host == shop.host] == [60]

    # Without its site, the domain has the password itself, and hands it on to the next folder.
    admin.remove_domain(shop.host)
    admin.add_proxy(shop.host, [upstream])
    assert [shop.visit("/"), shop.visit("/api/"), shop.visit("/api/", "ann:1")] == [200, 401, 200]
    last = Shop(shared_cluster, tmp_path, has_domain=False)
    admin.add_domain(shop.host, to=last.folder)
    assert [shop.visit("/api/"), shop.visit("/api/", "ann:1")] == [401, 200]


def test_moving_a_domain_back_revives_no_password(shared_cluster, tmp_path):
    admin, shop = shared_cluster.admin, Shop(shared_cluster, tmp_path)
    new, members = Shop(shared_cluster, tmp_path, has_domain=False), f"{shop.host}/members"
    for user in ("ann", "bob"):
        admin.set_password(members, user, "old")
    admin.set_domain(shop.host, to=new.folder)
    for user in ("ann", "carl"):
        admin.set_password(members, user, "new")
    admin.remove_password(members, "bob")
    admin.set_domain(shop.host, to=shop.folder)
    logins = ("ann:old", "bob:old", "ann:new", "carl:new")
    assert [shop.visit(credentials=it) for it in logins] == [401, 401, 200, 200]

    # The passwords of a folder with a second address are not replaced, and equal ones need no flag.
    admin.add_domain(f"www.{shop.host}", to=new.folder)
    for folder in (new.folder, shop.folder):
        admin.set_domain(shop.host, to=folder)
    for revoked in ("carl", None):
        admin.remove_password(members, revoked)
        with pytest.raises(dws.Unsafe, match=r"other passwords.*: /members/"):
            admin.set_domain(shop.host, to=new.folder)


def test_preview_password_follows_the_domain(shared_cluster, tmp_path):
    admin, shop = shared_cluster.admin, Shop(shared_cluster, tmp_path)
    new = Shop(shared_cluster, tmp_path)
    admin.set_password(shop.folder, "rev", "1", previews=True)
    admin.set_domain(shop.host, to=new.folder)
    path = dws.Site(admin, new.folder).deploy(new.directory, preview=True).release.preview_path
    link = fetch(shared_cluster.gateway + path.removeprefix(new.folder[:-1]), headers={"Host": shop.host})
    headers = {"Host": shop.host, "Cookie": link.headers["set-cookie"].partition(";")[0]}
    assert [status(f"{shared_cluster.gateway}/", it, **headers) for it in ("", "rev:1")] == [401, 200]
    assert shop.visit() == 200


@pytest.mark.parametrize(("files", "code"), [(LOCKED, 401), (BLOCKED, 404)], ids=["password", "block"])
def test_preview_does_not_serve_what_the_live_site_guards(shared_cluster, tmp_path, files, code):
    shop = Shop(shared_cluster, tmp_path, files)
    site = dws.Site(shared_cluster.admin, shop.folder)
    path = site.deploy(tree(tmp_path / "open", FILES | {"new": b"new"}), preview=True).release.preview_path
    link = fetch(shared_cluster.gateway + path.removeprefix(shop.folder[:-1]), headers={"Host": shop.host})
    headers = {"Host": shop.host, "Cookie": link.headers["set-cookie"].partition(";")[0]}
    paths = ("/new", "/members/list.csv") * 2
    assert [status(shared_cluster.gateway + it, "", **headers) for it in paths] == [200, code] * 2


def test_move_that_would_disconnect_an_app_is_refused(shared_cluster, tmp_path):
    admin, shop = shared_cluster.admin, Shop(shared_cluster, tmp_path)
    new = Shop(shared_cluster, tmp_path, has_domain=False)
    apps = f"{shop.folder}cart", f"{shop.folder}api", f"{new.folder}api"
    admin.put({reservation_name(it): b"" for it in apps})
    with pytest.raises(dws.Unsafe, match=f"apps.*: {shop.folder}cart/; .*--at {new.folder}cart/"):
        admin.set_domain(shop.host, to=new.folder)
    shared_cluster.command("domain", "set", shop.host, "--to", new.folder, "--allow-losses")
    assert admin.set_domain(shop.host, to=shop.folder).prefix == shop.folder


def test_deploy_gives_a_domain_to_a_folder_whose_name_suits_no_bucket(shared_cluster, tmp_path):
    shared_cluster.command("deploy", str(tree(tmp_path, FILES)), "--to", "/B", "--domain", "short.test")
    assert status(f"{shared_cluster.gateway}/", "", Host="short.test") == 200


@pytest.mark.parametrize("files", [LOCKED, BLOCKED, FILES], ids=["password", "block", "shared folder"])
def test_move_that_would_lose_a_guard_is_refused(shared_cluster, tmp_path, files):
    admin, shop = shared_cluster.admin, Shop(shared_cluster, tmp_path, files)
    new = Shop(shared_cluster, tmp_path)
    if files is FILES:
        admin.set_password(f"{shop.host}/members", "ann", "1")
    api = Api(shared_cluster.console, admin.create_access_key(shop.host, admin=True).token)
    move, closed = {"host": shop.host, "site": new.folder, "move": True}, shop.visit()
    with pytest.raises(dws.Unsafe, match=f"dws password set {new.folder}members/"):
        admin.set_domain(shop.host, to=new.folder)
    assert api.send("POST", "domains", **move).status == 409
    assert shop.visit() == closed != 200
    assert api.send("POST", "domains", **move, allow_public=True).status == 200
    assert shop.visit() == new.visit() == 200


@pytest.mark.parametrize("files", [LOCKED, BLOCKED], ids=["password", "block"])
def test_proxy_does_not_replace_a_site_without_the_guards_of_its_files(
    shared_cluster, tmp_path, upstream, files
):
    admin, shop = shared_cluster.admin, Shop(shared_cluster, tmp_path, files)
    admin.remove_domain(shop.host)
    refused = shared_cluster.command("proxy", "add", shop.host, upstream, check=False)
    assert refused.exit_code == exits.UNSAFE and f"password set {shop.host}/members/" in refused.stderr
    admin.set_password(f"{shop.host}/members", "ann", "1")
    admin.add_proxy(shop.host, [upstream])
    assert [shop.visit(), shop.visit("/")] == [401, 200]


def test_remedy_covers_every_path_that_a_proxy_would_open(shared_cluster, tmp_path, upstream):
    shop = Shop(shared_cluster, tmp_path, LOCKED | {"_redirects": b"/staff/* / 404!\n/a.txt / 404!"})
    shared_cluster.admin.remove_domain(shop.host)
    refused = shared_cluster.command("proxy", "add", shop.host, upstream, check=False)
    for command in re.findall("`dws (.*?)`", refused.stderr):
        assert "spelling" not in shared_cluster.command(*shlex.split(command), input="1").stderr
    shared_cluster.admin.add_proxy(shop.host, [upstream])
    assert [shop.visit(it) for it in ("/members/a", "/staff/a", "/a.txt", "/")] == [401, 401, 401, 200]


def test_wider_password_over_that_of_a_file_is_refused_from_either_side(shared_cluster, tmp_path):
    admin, shop = shared_cluster.admin, Shop(shared_cluster, tmp_path, LOCKED)
    with pytest.raises(dws.Unsafe, match=f"{shop.folder}members/") as raised:
        admin.set_password(shop.host, "client", "1")
    assert raised.value.reason == "outage"
    admin.set_password(f"{shop.host}/members", "ann", "1")
    admin.set_password(shop.host, "client", "1")
    assert [shop.visit(credentials=it) for it in ("client:1", "ann:1")] == [401, 200]

    wider = LOCKED | {"staff/a": b"a", "staff/_headers": b"/*\n  Basic-Auth: bob:file\n"}
    with pytest.raises(dws.Unsafe, match=f"{shop.folder}staff/"):
        shop.deploy(wider)
    shop.deploy(wider, allow_losses=True)
    with pytest.raises(dws.Unsafe, match=r"\.pdf"):
        shop.deploy(wider | {"a.pdf": b"a", "_headers": b"/*.pdf\n  Basic-Auth: bob:file\n"})
    shop.deploy(wider | {"index.html": b"later deploys need no flag", "a.pdf": b"a"})


def test_put_and_password_rm_do_not_leave_a_folder_under_two_passwords(shared_cluster, tmp_path):
    admin, folder = shared_cluster.admin, f"/{shared_cluster.bucket()}/"
    admin.add_domain(f"{folder[1:-1]}.test", to=folder)
    admin.set_password(folder, "client", "1")
    put = ("put", str(tree(tmp_path, LOCKED)), "--to", folder)
    refused = shared_cluster.command(*put, check=False)
    assert refused.exit_code == exits.UNSAFE and f"{folder}members/" in refused.stderr
    assert not list(admin.list(folder))
    shared_cluster.command(*put, "--allow-losses")
    admin.upload(tree(tmp_path, LOCKED | {"_headers": LOCKED["_headers"] + b"# needs no flag again"}), folder)

    admin.set_password(f"{folder}members", "ann", "1")
    with pytest.raises(dws.Unsafe, match=f"{folder}members/") as raised:
        admin.remove_password(f"{folder}members")
    assert raised.value.reason == "outage"
    shared_cluster.command("password", "rm", f"{folder}members", "--yes", "--allow-losses")


@pytest.mark.parametrize("files", [LOCKED, BLOCKED], ids=["password", "block"])
def test_deploy_that_would_take_a_guard_from_its_domain_changes_nothing(shared_cluster, tmp_path, files):
    admin, old = shared_cluster.admin, Shop(shared_cluster, tmp_path, files)
    admin.remove_domain(old.host)
    new, changes = dws.Site(admin, f"{old.folder[:-1]}-new"), admin.audit_log()
    with pytest.raises(dws.Unsafe, match="would lose their last guard"):
        new.deploy(tree(tmp_path / "open", FILES), domains=[old.host])
    assert admin.audit_log() == changes and not new.releases()
    new.deploy(tree(tmp_path / "guarded", files), domains=[old.host])
    assert old.visit("/") == 200 != old.visit()


def test_deploy_hands_a_password_on_to_several_domains(shared_cluster, tmp_path):
    admin, old = shared_cluster.admin, Shop(shared_cluster, tmp_path)
    admin.add_domain(f"www.{old.host}", to=old.folder)
    admin.set_password(f"{old.host}/members", "ann", "1")
    hosts = [admin.remove_domain(it).host for it in (old.host, f"www.{old.host}")]
    new = dws.Site(admin, f"/{shared_cluster.bucket()}")
    # After the first domain, a copy of the password would also close that one's pages.
    with pytest.raises(dws.Unsafe, match="would lose their last guard"):
        new.deploy(old.directory, domains=[f"other.{old.host}", old.host])
    assert not new.releases()
    new.deploy(old.directory, domains=hosts)
    assert [old.visit(), old.visit(credentials="ann:1")] == [401, 200]


@pytest.mark.parametrize("source", [b"/*", b"/members/*"])
def test_block_below_the_root_of_a_site_stops_its_deploy(shared_cluster, tmp_path, source):
    shop, misplaced = Shop(shared_cluster, tmp_path), {"members/_redirects": source + b" / 404!"}
    with pytest.raises(dws.Unsafe, match=r"would not block files such as: \S+/members/list\.csv"):
        shop.deploy(FILES | misplaced)
    shop.deploy(BLOCKED | misplaced)
    assert shop.visit() == 404


@pytest.mark.parametrize("path", ["", "members/"])
def test_release_of_a_prefix_does_not_publish_the_applications_files(shared_cluster, upstream, path):
    admin, name = shared_cluster.admin, shared_cluster.bucket()
    host, marker, data = f"{name}.test", f"/_dws/apps/{name}/{path}".rstrip("/"), f"/{name}/members/pay.csv"
    admin.add_domain(host, to=f"/{name}")
    admin.put({marker: b"", data: b"private"})
    refused = shared_cluster.command("rm", marker, check=False)
    assert refused.exit_code == exits.UNSAFE and data in refused.stderr and all(admin.stat([marker]))
    if path:
        admin.add_proxy(f"{host}/members", [upstream])
    shared_cluster.command("rm", marker, *([] if path else [data]))


def test_two_removals_of_users_cannot_end_a_protection_together(shared_cluster, tmp_path, monkeypatch):
    admin, shop = shared_cluster.admin, Shop(shared_cluster, tmp_path)
    for user in ("ann", "bob"):
        admin.set_password(shop.folder, user, "1")

    async def after_another_removal(*arguments):
        monkeypatch.undo()
        with shared_cluster.client() as other:
            other.remove_password(shop.folder, "bob")
        await write_records(*arguments)

    monkeypatch.setattr(changing, "write_records", after_another_removal)
    with pytest.raises(dws.Conflict):
        admin.remove_password(shop.folder, "ann")
    assert [shop.visit(credentials=it) for it in ("", "ann:1", "bob:1")] == [401, 200, 401]
