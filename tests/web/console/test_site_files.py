"""Browsing, downloading and editing a deployed site, and deploying a zip."""

import gzip
import shutil

import pytest
from selenium.webdriver.common.keys import Keys

from dws import Site
from dws.deploy.store import ReleaseStore
from dws.errors import OutcomeUnknown, Refused
from tests.support.waiting import until
from tests.web.console.api_client import NASTY, Api, deploy_body, fetch, tree, unzipped

pytestmark = pytest.mark.slow

HEADERS = b"/members/*\n  Basic-Auth: ann:hunter2\n"
TOML = b'[[headers]]\nfor = "/members/*"\n[headers.values]\nBasic-Auth = "ann:hunter2"\n'
PAGE = "\ufeff<!doctype html>\r\n<h1>Café Lindner</h1>\n<p>Open from 8</p>\r\n".encode()
FILES = {
    "index.html": PAGE, "css/Site.css": b"h1 {}", "members/list.html": b"members", "_headers": HEADERS,
    "latin.txt": "café".encode("latin-1"), NASTY: b"x",
}  # fmt: skip


@pytest.fixture
def site(client, bucket, tmp_path):
    deployed = Site(client, bucket)
    deployed.deploy(tree(tmp_path / "first", FILES), message="Launch")
    return deployed


def live(client, site):
    return {it.path[1:]: client.get(it.page) for it in site.files()}


def zip_of(directory, files):
    return shutil.make_archive(directory, "zip", tree(directory, files))


def download(api, site, release, path=""):
    reply = api.send("POST", "links", name=site + path, site=site, release=release, valid_s=60)
    return fetch(api.url + reply.json["url"]) if reply.status == 200 else reply


def test_edit_sends_one_file_keeps_the_options_and_drops_compressed_copies(cluster, client, tmp_path):
    site, old = Site(client, "/open"), b"old " * 500
    files = {"a.js": old, "a.js.gz": gzip.compress(old), "a.js.br": b"old", ".hidden": b"h"}
    site.deploy(tree(tmp_path, files), keep=3, grace_s=600, include_hidden=True)
    assert not site.edit({"/a.js": old}).is_new
    result = site.edit({"/a.js": b"new"}, message="Fix", based_on=1)
    assert (result.sent_files, result.release.message) == (1, "Fix")
    assert (result.after.keep, result.after.grace_s) == (3, 600)
    assert live(client, site) == {"a.js": b"new", ".hidden": b"h"}
    url = cluster.gateway + "/open/a.js"
    assert fetch(url, headers={"Accept-Encoding": "gzip, br"}).body == b"new"


def test_edit_does_not_undo_a_rollback_just_before_its_commit(client, site, monkeypatch):
    site.edit({"/index.html": b"two"})
    change = ReleaseStore._change

    async def roll_back_first(*arguments):
        monkeypatch.undo()
        site.rollback()
        return await change(*arguments)

    monkeypatch.setattr(ReleaseStore, "_change", roll_back_first)
    with pytest.raises(Refused, match="based on release 2, but release 1 is active"):
        site.edit({"/latin.txt": b"three"})
    assert live(client, site) == FILES


def test_edit_succeeds_once_if_its_reply_is_lost(site, monkeypatch):
    change = ReleaseStore._change

    async def lose_reply(*arguments):
        monkeypatch.undo()
        await change(*arguments)
        raise OutcomeUnknown("the reply was lost")

    monkeypatch.setattr(ReleaseStore, "_change", lose_reply)
    assert site.edit({"/index.html": b"two"}).release.number == 2


def test_edit_of_headers_warns_of_a_lost_password_and_of_bad_rules(cluster, customer, site, bucket):
    api = Api(cluster.console, customer.token)
    made = api.ok("PUT", "site-file", b"  X-Without: path", site=bucket, path="/_headers", based_on=1)
    assert "line 1" in made["warnings"][0] and str(made["warnings"]).count("password") == 1


def test_reading_passwords_and_previews_requires_a_deploy_grant(cluster, client, site, bucket, tmp_path):
    site.deploy(tree(tmp_path / "draft", {"index.html": b"draft"}), preview=True)
    reader = Api(cluster.console, client.create_access_key("reader", read=[bucket]).token)
    builder = Api(cluster.console, client.create_access_key("builder", deploy=[bucket]).token)
    for api, status in ((reader, 403), (builder, 200)):
        assert download(api, bucket, 1, "index.html").body == PAGE
        assert download(api, bucket, 1, "_headers").status == status
        assert (b"hunter2" in unzipped(download(api, bucket, 1).body)["_headers"]) == (api is builder)
        assert download(api, bucket, 2).status == status
        assert api.send("GET", "site-changes", site=bucket, release=2).status == status


def test_zip_of_a_reader_cannot_become_a_site_without_passwords(cluster, client, site, bucket):
    reader = Api(cluster.console, client.create_access_key("archivist", read=[bucket]).token)
    archive = download(reader, bucket, 1).body
    reply = Api(cluster.console, cluster.admin_key.token).send(
        "POST", "deploys", archive, site=bucket, format="zip"
    )
    assert reply.status == 400 and b"placeholder" in reply.body
    assert live(client, site) == FILES
    client.put({f"/unpacked/{name}": data for name, data in unzipped(archive).items()})
    blocked = fetch(cluster.gateway + "/unpacked/members/list.html")
    assert blocked.status == 403 and b"_headers" in blocked.body


def test_dry_run_refuses_a_folder_without_its_protecting_netlify_toml(cluster, customer, bucket):
    api, files = Api(cluster.console, customer.token), {"/members/list.html": b"members"}
    api.ok("POST", "deploys", deploy_body(files | {"/netlify.toml": TOML}), site=bucket)
    reply = api.send("POST", "deploys", deploy_body(files), site=bucket, dry_run="true")
    assert reply.status == 409 and b"comes from netlify.toml" in reply.body


def test_deploy_grant_reveals_no_plain_files(cluster, client):
    client.put({"/plain/unlisted.pdf": b"x"})
    builder = Api(cluster.console, client.create_access_key("plain", deploy=["/plain/"]).token)
    admin, body = Api(cluster.console, cluster.admin_key.token), deploy_body({"/index.html": b"x"})
    assert admin.ok("POST", "deploys", body, site="/plain", dry_run="true")["removed"]["count"] == 1
    assert "may not list" in builder.ok("POST", "deploys", body, site="/plain", dry_run="true")["incomplete"]
    builder.ok("POST", "deploys", body, site="/plain")
    for release in (1, 2):
        reply = builder.send("GET", "site-changes", site="/plain", release=release)
        assert reply.status in (200, 403) and b"unlisted" not in reply.body


@pytest.mark.parametrize(
    ("rules", "unprotected", "changes_password"),
    [
        ({"/_headers": HEADERS.replace(b"\n", b"\r\n")}, 0, False),
        ({"/netlify.toml": TOML}, 0, False),
        ({"/_headers": HEADERS.replace(b"hunter2", b"other")}, 0, True),
        ({"/_headers": b"/*\n  X-Frame-Options: DENY\n"}, 1, True),
    ],
)
def test_dry_run_reports_lost_passwords(cluster, site, bucket, rules, unprotected, changes_password):
    body = deploy_body({"/members/list.html": b""} | rules)
    found = Api(cluster.console, cluster.admin_key.token).ok(
        "POST", "deploys", body, site=bucket, dry_run="true"
    )
    assert (found["unprotected"]["count"], found["changes_password"]) == (unprotected, changes_password)
    assert found["removed"]["count"] == 4 and len(site.releases()) == 1


@pytest.mark.parametrize(
    "files",
    [
        {"members/a.html": b"a", "netlify.toml": TOML, ".well-known/a": b"", "Talk:e\u0301": b"x"},
        {"only/folder.html": bytes(2_000_000)},
    ],
)
def test_downloaded_zip_deploys_as_the_same_site(cluster, client, customer, bucket, tmp_path, files):
    Site(client, bucket).deploy(tree(tmp_path, files))
    api = Api(cluster.console, customer.token)
    assert not api.ok("POST", "deploys", download(api, bucket, 1).body, site=bucket, format="zip")["is_new"]


def test_command_line_deploys_a_zipped_project(cluster, client, bucket, tmp_path):
    built = dict.fromkeys(("dist/index.html", "dist/.env", "dist/a.map", "dist/prod.env", "src/a.ts"), b"x")
    source = zip_of(tmp_path / "site", built | {"netlify.toml": b'[build]\npublish = "dist"\n' + TOML})
    done = cluster.command("deploy", source, "--to", bucket, "--exclude", "*.map")
    assert sorted(live(client, Site(client, bucket))) == ["_headers", "index.html"]
    assert f"hidden files: {bucket}.env" in done.stderr


def test_user_can_browse_and_download_a_deployed_site(signed_in, site, bucket):
    console = signed_in
    console.go("files", path=bucket)
    console.sees("Deployed files", "index.html")
    assert "This folder is empty" not in console.text
    console.go("sites", site=bucket)
    console.photograph("site")
    console.click("Download site")
    assert unzipped(console.downloaded(f"{bucket[1:-1]}.zip").read_bytes()) == FILES
    console.click("Browse files")
    console.sees("latin.txt")
    console.photograph("release")
    console.type("search", "site.CSS" + Keys.ENTER)
    console.click("css/Site.css")
    console.sees("h1 {}")
    console.click("Download")
    assert console.downloaded("Site.css").read_bytes() == b"h1 {}"


def test_bucket_with_only_a_preview_or_a_nested_site_is_not_empty(
    console, client, customer, bucket, tmp_path
):
    Site(client, f"{bucket}www").deploy(tree(tmp_path / "site", FILES), preview=True)
    console.sign_in(customer)
    for path in (bucket, f"{bucket}www/"):
        console.go("files", path=path)
        assert "www" in console.text and "This folder is empty" not in console.text, path


def append(console, text):
    console.control("content").send_keys(Keys.CONTROL, Keys.END, Keys.NULL, text)


def test_editing_or_replacing_a_file_publishes_a_new_release(signed_in, client, site, bucket, tmp_path):
    console = signed_in
    console.go("files", name=f"{bucket}index.html", site=bucket, release=1)
    console.click("Edit")
    append(console, "<p>Closed on Mondays</p>\n")
    console.confirm("Save and publish")
    console.sees(f"Release 2 of {bucket} is live")
    console.go("files", name=f"{bucket}latin.txt", site=bucket, release=2)
    console.click("Edit")
    console.sees("not text in UTF-8")
    console.devtools("Page.setInterceptFileChooserDialog", enabled=True)
    console.click("Replace")
    [chooser] = until(lambda: console.all("input[type=file]"), "the file chooser is open")
    chooser.send_keys(str(tree(tmp_path, {"new.txt": b"th\xe9\r"}) / "new.txt"))
    console.confirm("Replace and publish")
    console.sees(f"Release 3 of {bucket} is live")
    changed = {"index.html": PAGE + b"<p>Closed on Mondays</p>\r\n", "latin.txt": b"th\xe9\r"}
    assert live(client, site) == FILES | changed


def test_outdated_edit_is_refused_and_its_text_is_kept(console, client, site, bucket):
    console.sign_in(client.create_access_key("editor", deploy=[bucket]))
    console.go("files", name=f"{bucket}index.html", site=bucket, release=1)
    console.click("Edit")
    append(console, "mine")
    site.edit({"/index.html": b"theirs"})
    console.confirm("Save and publish")
    console.sees("release 2 has become active", "has changed or removed this file")
    console.photograph("edit")
    assert console.control("content").get_property("value").endswith("mine")
    assert live(client, site)["index.html"] == b"theirs"

    console.driver.refresh()
    console.click("Edit")
    console.confirm("Restore it")
    site.edit({"/latin.txt": b"theirs"})
    console.confirm("Save and publish")
    console.sees("you can save again")
    console.confirm("Save and publish")
    console.sees(f"Release 4 of {bucket} is live")
    files = live(client, site)
    assert files["index.html"].endswith(b"mine") and files["latin.txt"] == b"theirs"


def test_dialog_names_what_a_folder_or_zip_would_remove(signed_in, cluster, client, site, bucket, tmp_path):
    console, new = signed_in, {"index.html": b"new", "members/list.html": b"members"}
    source = zip_of(tmp_path / "relaunch", new | {".env": b"secret"})
    console.go("sites", site=bucket)
    losses = ("4 files of 6 would disappear", "/css/Site.css", "password would be removed from 1 file")
    bomb = zip_of(tmp_path / "bomb", {"index.html": bytes(2_000_000)})
    for dropped, texts in ((bomb, ["100 times its size"]), (tmp_path / "relaunch", losses)):
        console.drop(dropped)
        console.sees(*texts)
        console.dismiss()
    assert len(site.releases()) == 1
    until(lambda: not any((cluster.data("gateway") / "deploys").iterdir()), "the uploads are deleted")
    console.drop(source)
    console.sees(*losses, "Leave out hidden files (1)")
    console.photograph("zip")
    console.confirm("Deploy")
    console.sees(f"Release 2 of {bucket} is live")
    assert live(client, site) == new
