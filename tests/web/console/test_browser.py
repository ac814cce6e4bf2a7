"""Every task of the console in Chromium, as an administrator and as a customer.

Screenshots of every page, wide and narrow, light and dark, are saved in DWS_SCREENSHOTS if it is set.
"""

import math
import os
import re
import time
from urllib.parse import quote, urlsplit
from urllib.request import Request, urlopen

import pytest
from selenium.webdriver.common.keys import Keys

import dws
from dws.protocol.limits import GIB, MIB
from dws.tenancy.certification import Order
from tests.support.launcher.supervised import SITE
from tests.tenancy.test_password_hashes import HTPASSWD
from tests.web.console.api_client import NASTY, Api, deploy_body, fetch, stored, tree
from tests.web.console.browser import in_both_roles, until

pytestmark = pytest.mark.slow

MARKUP = '<script>alert(1)</script><b>"bold"</b>'
SVG = b"""<svg xmlns="http://www.w3.org/2000/svg" width="40" height="40" onload="sessionStorage.ran = 1">
<script>sessionStorage.ran = 1</script><rect width="40" height="40"/></svg>"""


def test_sign_in_uses_only_session_storage_and_sign_out_clears_it(console, customer):
    console.open_signed_out()
    console.type("username", customer.key.id)
    console.type("password", "wrong-secret\n")
    console.sees("id or secret is wrong")
    console.type("username", "")
    console.type("password", f" DWS_TOKEN=“{customer.token}” \n")
    console.sees("Sign out", customer.key.name)
    assert console.driver.get_cookies() == [] and console.script("return localStorage.length") == 0
    console.click("Sign out")
    console.sees("Access key id")
    assert console.script("return sessionStorage.length") == 0


def test_sign_in_accepts_id_and_secret_in_one_field(console, customer):
    console.open_signed_out()
    console.type("password", f"{customer.key.id}:{customer.secret}\n")
    console.sees("Sign out", customer.key.name)


def test_sign_in_form_warns_of_plain_http_to_another_machine(console):
    console.open_signed_out()
    assert not console.all(".message.warn")
    source = "Object.defineProperty(window, 'isSecureContext', {value: false})"
    script = console.devtools("Page.addScriptToEvaluateOnNewDocument", source=source)
    try:
        console.open_signed_out()
        console.sees("plain HTTP")
    finally:
        console.devtools("Page.removeScriptToEvaluateOnNewDocument", **script)


def test_customer_cannot_see_another_customers_data(console, customer, bucket):
    console.sign_in(customer)
    assert console.rows("Buckets") == [bucket[1:-1]]
    for page in ("files", "history", "sites", "access", "cluster"):
        console.go(page)
        assert "rival" not in console.text and "Cluster" not in console.text
    for page, parameters in [
        ("files", {"path": "/rival/"}), ("files", {"name": "/rival/plans.txt"}), ("files", {"path": "/"}),
        ("history", {"path": "/rival/"}), ("sites", {"site": "/rival/"}),
    ]:  # fmt: skip
        console.go(page, **parameters)
        console.sees("access key may not", "Try again")
        assert "secret plans" not in console.text and "rival.test" not in console.text


def test_private_bucket_with_a_long_domain_is_shown_as_published(console, client, customer, bucket):
    host = client.add_domain(f"{'campaign' * 7}.example.org", to=bucket).host
    console.sign_in(customer)
    console.sees(f"published at {host}")
    console.photograph("published", widths=(380, 1280))


@pytest.mark.release
def test_admin_sees_the_rules_and_what_a_file_declares(console, cluster, client, bucket, tmp_path):
    name = bucket[1:-1]
    (tmp_path / "dws.toml").write_text(
        f'name = "{name}"\n[buckets.{name}]\npublic = false\n[domains."{name}.test"]\nsite = "{bucket}"\n'
        f'rules = [{{ path = "/team/*", passwords = {{ ann = "{HTPASSWD}" }} }}]'
    )
    dws.apply(client, tmp_path / "dws.toml")
    console.sign_in(cluster.admin_key)
    console.sees(f"Declared in the file “{name}”")
    console.go("sites")
    console.sees('{ path = "/team/*", passwords = { ann = "(hidden)" } }', f"Declared in the file “{name}”")
    console.photograph("rules", widths=(380, 1280))
    console.go("sites", site=bucket)
    console.click(f"Remove {name}.test")
    console.sees("would lift or weaken the guards")
    console.control("allow_public").click()
    console.confirm("Remove")
    console.sees("Removed the domain")


def test_a_key_without_delete_gets_no_buttons_that_delete(console, client, bucket):
    client.put({f"{bucket}a.txt": b"a"})
    console.sign_in(client.create_access_key(f"keeps-{bucket[1:-1]}", objects=[bucket], no_delete=True))
    for view in ({"path": bucket}, {"name": f"{bucket}a.txt"}):
        console.go("files", **view)
        console.sees("Share")
        assert not {"Delete", "Rename", "Move"} & {it.text for it in console.all("button")}


def test_a_revoked_key_is_refused_at_its_next_action(console, client, customer, bucket):
    client.put({f"{bucket}a.txt": b"a"})
    console.sign_in(customer)
    console.go("files", path=bucket)
    console.click("Delete a.txt")
    client.revoke_access_key(customer.key.name)
    console.confirm("Delete")
    console.sees("You were signed out, because the access key was revoked.")
    assert "a.txt" not in console.text and stored(client, bucket) == {"a.txt": b"a"}


@in_both_roles
def test_folder_view_supports_paging_and_search(signed_in, client, bucket):
    console, names = signed_in, [f"{number:03}.txt" for number in range(150)]
    console.go("files", path=bucket)
    console.sees("This folder is empty")
    client.put({f"{bucket}<i>'s/{name}": b"x" for name in names})
    console.go("files")
    console.click(bucket[1:-1])
    console.click("<i>'s/")
    console.click("Show more")
    until(lambda: console.rows("Contents") == names, "both pages are shown")
    console.sees_admin_command(["dws", "ls", "-l", f"{bucket}<i>'s/"], "#view")
    console.type("search", "9.TXT\n")
    until(lambda: console.rows("Contents") == names[9::10], "only the matches are shown")
    console.type("search", "zz\n")
    console.sees("No name in this folder or its subfolders contains")


def test_dropping_files_and_folders_uploads_them(signed_in, client, bucket, tmp_path):
    # Browsers read a dropped folder a hundred entries at a time.
    files = {f"photos/many/{number}": b"%d" % number for number in range(120)}
    files |= {NASTY: b"nasty", "photos/big": os.urandom(3 * MIB), "photos/empty": b""}
    local = tree(tmp_path / "local", files | {"photos/.env": b"secret"})
    signed_in.go("files", path=bucket)
    signed_in.drop(local / "photos", local / NASTY)
    signed_in.sees("Leave out hidden files (1)")
    signed_in.confirm("Upload")
    signed_in.sees("Uploaded 123 of 123 files")
    until(lambda: signed_in.rows("Contents") == ["photos/", NASTY], "the folder is reloaded")
    assert stored(client, bucket) == files


def test_change_is_followed_by_a_warning_of_hosts_that_lack_it(console, customer, bucket, tmp_path):
    console.sign_in(customer)
    console.go("files", path=bucket)
    console.script(
        "const real = fetch; fetch = async (url, options) => url.endsWith('hosts-behind')"
        " ? Response.json({warnings: ['could not tell h2']}) : real(url, options)"
    )
    console.drop(tree(tmp_path / "site", {"_redirects": b"/a /b\n"}))
    console.sees("Could not tell h2")


def test_failed_upload_is_retried_alone_and_overwriting_needs_confirmation(
    console, client, customer, bucket, tmp_path
):
    files = {"fits": b"new", "exists": b"new", "large": bytes(20 * MIB)}
    client.put({f"{bucket}exists": b"old"})
    client.set_bucket(bucket, quota_bytes=MIB)
    console.sign_in(customer)
    console.go("files", path=bucket)
    console.driver.execute_script("HTMLInputElement.prototype.click = () => {}")  # no native file chooser
    console.click("Upload files")
    local = tree(tmp_path / "local", files)
    until(lambda: console.all("[type=file]"), "a chooser")[0].send_keys(
        "\n".join(str(local / it) for it in files)
    )
    console.sees(
        "Uploaded 1 of 3 files", "uota exceeded", "Already exists", "undo this from the history for 7 days"
    )
    console.sees_admin_command(["dws", "put", *files, "--to", bucket], "#uploads")
    client.set_bucket(bucket, quota_bytes=0)
    console.click(f"Retry {bucket}large")
    console.sees("Uploaded 2 of 3 files")
    assert stored(client, bucket) == files | {"exists": b"old"}
    console.click(f"Replace {bucket}exists")
    console.sees("Uploaded 3 of 3 files")
    assert stored(client, bucket) == files


def test_uploads_wait_until_their_folders_password_file_is_stored(
    console, client, customer, bucket, tmp_path
):
    client.set_bucket(bucket, quota_bytes=10)
    console.sign_in(customer)
    console.go("files", path=bucket)
    console.drop(tree(tmp_path / "staff", {"a": b"a", "_headers": b"/*\n  Basic-Auth: ann:one\n"}))
    console.sees("1 file will wait")
    assert stored(client, bucket) == {}
    client.set_bucket(bucket, quota_bytes=0)
    console.click("Retry all")
    console.sees("Uploaded 2 of 2 files")


def test_folder_is_reviewed_as_a_whole_before_any_file_is_stored(signed_in, client, bucket, tmp_path):
    client.set_bucket(bucket, public=True, is_site=True)
    files = {"site/_headers": b"/Staff/*\n  Basic-Auth: ann:one\n", "site/staff/pay.csv": b"1"}
    files["site/z.db"] = b"SQLite format 3\0"
    signed_in.go("files", path=bucket)
    signed_in.drop(tree(tmp_path / "local", files) / "site")
    signed_in.sees("does not cover /staff/pay.csv", "would publish databases")
    assert stored(client, bucket) == {}
    signed_in.all("dialog [type=checkbox]")[0].click()
    signed_in.confirm("Upload")
    signed_in.sees("Uploaded 3 of 3 files")
    assert stored(client, bucket) == files


def test_previews_never_run_a_stored_file(signed_in, client, bucket):
    console = signed_in
    pages = {"a.html": MARKUP.encode(), "a.svg": SVG, "wide.txt": "Grüße".encode("utf-16"), "a.bin": b"\0\1"}
    client.put({bucket + name: it for name, it in pages.items()}, extras={f"{bucket}a.bin": {"<b>": MARKUP}})
    for name, shown in [
        ("a.html", MARKUP),
        ("wide.txt", "Grüße"),
        ("a.bin", "no preview"),
        ("a.bin", MARKUP),
    ]:
        console.go("files", name=bucket + name)
        console.sees(shown)
    console.go("files", name=f"{bucket}a.svg")
    [image] = console.all("img.preview")
    assert image.get_property("naturalWidth") == 40
    console.script("location.href = arguments[0]", image.get_property("src"))
    console.go("files")
    assert console.script("return sessionStorage.ran") is None
    assert (
        console.script("try { document.body.innerHTML = 'x' } catch (error) { return error.name }")
        == "TypeError"
    )
    assert all("TrustedHTML" in each for each in console.errors())


@in_both_roles
def test_user_can_download_share_and_delete_files(signed_in, client, bucket, tmp_path):
    console, content = signed_in, os.urandom(2 * MIB)
    client.put({bucket + NASTY: content, f"{bucket}old/a": b"a", f"{bucket}old/b/c": b"c"})
    console.go("files", path=bucket)
    console.click(f"Download {NASTY}")
    [saved] = until(lambda: list((tmp_path / "downloads").glob("*.txt")), "the download has ended")
    assert saved.read_bytes() == content
    console.sees_admin_command(["dws", "get", bucket + NASTY])
    console.click(f"Share {NASTY}")
    console.choose("valid", "1 hour")
    console.click("Create link")
    assert fetch(console.copyable("link")).body == content
    console.click("Close")
    console.click(f"Delete {NASTY}")
    console.sees("You can undo this from the history for 7 days")
    console.confirm("Delete")
    console.sees(f"Deleted {bucket}{NASTY}")
    console.sees_admin_command(["dws", "rm", bucket + NASTY])
    client.set_bucket(bucket, history_s=0)
    console.click("Delete old/")
    console.sees("This deletes 2 files", "This cannot be undone")
    console.confirm("Delete")
    console.sees("This folder is empty")
    assert stored(client, bucket) == {}


@in_both_roles
def test_user_can_restore_a_version_a_deleted_file_and_a_folder(signed_in, client, bucket):
    console, first = signed_in, client.put({bucket + NASTY: b"first", f"{bucket}b": b"b"}).version
    client.put({bucket + NASTY: b"second"})
    console.go("files", name=bucket + NASTY)
    console.click(f"Restore version {dws.protocol.names.format_version(first)}")
    console.confirm("Restore")
    console.sees("Restored")
    assert client.get(bucket + NASTY) == b"first"
    console.sees_admin_command(["dws", "undo", bucket + NASTY])
    client.remove([f"{bucket}b"])
    console.go("history", path=bucket)
    console.click(f"Restore {bucket}b")
    console.confirm("Restore")
    console.sees("The history has no deleted files")

    before, moment = stored(client, bucket), math.ceil(time.time())
    until(lambda: time.time() > moment, "the next second has begun")
    client.put({bucket + NASTY: b"third", f"{bucket}added": b"x"})
    client.remove([f"{bucket}b"])
    local = time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(moment))
    console.script("arguments[0].value = arguments[1]", console.control("time"), local)
    console.click("Preview changes")
    console.sees("brings back 1 file, reverts 1 file and deletes 1 file", NASTY)
    console.confirm("Restore folder")
    console.sees("Undo this")
    assert stored(client, bucket) == before
    console.sees_admin_command(["dws", "undo", bucket, "--to"])

    client.remove([f"{bucket}b", bucket + NASTY])
    console.go("history", path=bucket)
    console.click(f"Restore folder to before this deletion of {bucket}{NASTY}")
    console.confirm("Restore folder")
    console.sees("Undo this")
    assert stored(client, bucket) == before
    console.click("Undo this")
    console.confirm("Restore folder")
    until(lambda: not list(client.list(bucket)), "the restore is reversed")


def test_preview_link_uses_the_preview_domain(signed_in, client, bucket, tmp_path, request):
    client.add_domain("*.preview.test", previews=True)
    request.addfinalizer(lambda: client.remove_domain("*.preview.test"))
    made = dws.Site(client, bucket).deploy(tree(tmp_path / "next", {"index.html": b"next"}), preview=True)
    signed_in.go("sites", site=bucket)
    signed_in.sees("Open preview")
    assert [it.get_property("href") for it in signed_in.all("a[href*=preview]")] == [made.release.preview_url]
    signed_in.photograph("preview-link")


def test_user_can_deploy_preview_and_roll_back_a_site(signed_in, cluster, client, bucket, tmp_path):
    console, host = signed_in, f"{bucket[1:-1]}.test"
    client.add_domain(host, to=bucket)

    def visit(path="/"):
        return fetch(cluster.gateway + path, headers={"Host": host}).body

    def deploy(name, files, *, is_preview=False):
        console.drop(tree(tmp_path / name, files))
        console.type("message", f"{name} {MARKUP}")
        if console.all("[name=site]"):
            console.type("site", bucket)
        console.sees("would disappear")
        if is_preview:
            console.control("preview").click()
        console.confirm("Deploy")
        console.sees(f"{name} {MARKUP}", "Traffic")
        until(lambda: not console.all("dialog"), "the deploy has ended")
        console.settled()

    console.go("sites")
    deploy("one", {"index.html": b"one", "old.css": b"x", ".env": b"secret"})
    assert console.command()[:8] == [
        "dws",
        "deploy",
        "one/",
        "--to",
        bucket,
        "-m",
        f"one {MARKUP}",
        "--no-hidden",
    ]
    deploy("two", {"index.html": b"two", NASTY: b"x"})
    console.sees("Release 2", "is live", host)
    assert visit() == b"two" and b"secret" not in visit("/.env")
    console.click("Changes in release 2")
    console.sees("1 added, 1 changed, 1 removed", NASTY)
    console.click("Close")
    console.click("Roll back to release 1")
    console.sees("Release 1 is live")
    assert visit() == b"one" and console.command()[:4] == ["dws", "rollback", bucket, "1"]
    assert fetch(f"{cluster.gateway}/{quote(NASTY)}", headers={"Host": host}).status == 404

    console.settled()
    deploy("three", {"index.html": b"three"}, is_preview=True)
    preview = urlsplit(console.all("a.sub")[0].get_property("href"))
    assert (preview.hostname, visit()) == (host, b"one")
    assert fetch(cluster.gateway + preview.path, headers={"Host": host}).status in (200, 302, 303)
    [leave] = console.all("[aria-label=Releases] .note a")
    left = fetch(cluster.gateway + urlsplit(leave.get_property("href")).path, headers={"Host": host})
    assert "max-age=0" in left.headers["set-cookie"].lower()
    deploy("four", {"index.html": b"four"}, is_preview=True)
    console.click("Remove release 4")
    console.confirm("Remove")
    console.sees("Removed preview 4")
    console.click("Publish release 3")
    console.sees("Release 3 is live")
    assert visit() == b"three"
    until(lambda: console.go("sites", site=bucket) or console.all(".bars"), "the visits are in the chart")


def test_an_admin_manages_buckets_domains_and_keys(console, cluster, client, bucket):
    console.sign_in(cluster.admin_key)
    console.click("Create bucket")
    console.type("name", "Not valid\n")
    console.sees("Invalid bucket name")
    console.type("name", "bakery")
    console.type("quota", "1,5")
    assert console.all("[name=quota]:invalid"), "a decimal comma must not be dropped"
    console.type("quota", "1.5")
    console.click("Create")
    console.sees("Created the bucket bakery", "0 B of 1.5 GiB")
    assert not client.bucket("bakery").public

    console.click("Settings of bakery")
    console.choose("public", "Public: anyone can read it")
    console.choose("history", "1 day")
    console.sees("+ public = true", "This cannot be undone")
    console.click("Save")
    assert console.all("dialog[open]"), "a shorter history needs consent"
    console.control("purge").click()
    console.click("Save")
    console.sees("Changed the settings")
    info = client.bucket("bakery")
    assert (info.public, info.quota_bytes, info.history.keep_s) == (True, 1.5 * GIB, 86_400)
    assert console.command() == ["dws", "bucket", "set", "--public", "--history", "1d", "bakery"]

    console.go("sites", site="/rival/other/")
    assert "cannot open this site" not in console.text
    console.go("sites", site=bucket)
    console.sees("Visitors cannot open this site")
    console.click("Add domain")
    console.type("host", "Bäckerei.test\n")
    console.click("Remove bäckerei.test")
    console.confirm("Remove")
    console.sees("This site has no domain")

    console.go("access")
    console.click("Create key")
    console.type("name", "baker")
    console.type("write", "bakery, /logos")
    assert console.command("dialog")[3:] == [
        "baker",
        "--write",
        "bakery",
        "--write",
        "/logos",
        "--for",
        "90d",
    ]
    console.click("Create")
    baker = Api(cluster.console, console.copyable("token"))
    assert baker.ok("GET", "session")["folders"] == ["/bakery/", "/logos/"]
    console.click("Close")
    console.click("Revoke baker")
    console.confirm("Revoke")
    console.sees("Revoked the key baker", "access key admin")
    assert baker.send("GET", "session").status == 401
    assert console.rows("Audit log")[:4] == [
        "access-key revoke",
        "access-key create",
        "domain rm",
        "domain add",
    ]


def test_revoking_a_key_shows_its_changes_and_offers_to_end_its_descendants(console, cluster, client, bucket):
    stolen = client.create_access_key("stolen", admin=True)
    spare = Api(cluster.console, stolen.token).ok("POST", "keys", name="spare", admin=True)
    Api(cluster.console, spare["token"]).ok("POST", "passwords", path=bucket, user=MARKUP, password="x")
    console.sign_in(cluster.admin_key)
    console.go("access")
    console.sees("made by stolen")
    console.click("Revoke stolen")
    console.sees("dws access-key revoke spare", f"dws password rm {bucket} '{MARKUP}'")
    console.control("descendants").click()
    console.photograph("revoke")
    console.confirm("Revoke")
    console.sees("Revoked the keys stolen, spare")
    assert Api(cluster.console, spare["token"]).send("GET", "session").status == 401
    console.click("Show what is left")
    console.sees("What stolen has left", f"dws password rm {bucket}")
    assert "dws access-key revoke spare" not in console.text
    console.dismiss()


def test_an_admin_retries_a_failed_certificate_order(console, cluster, client, bucket):
    host = client.add_domain("umzüge.test", to=bucket).host
    failed = Order(host, "account", True, error_kind="dns", error="no such record", retry_at=4e9)
    client.put({failed.page: b""}, extras={failed.page: failed.extra})
    console.sign_in(cluster.admin_key)
    console.go("sites", site=bucket)
    console.sees("no such record")
    console.click("Retry umzüge.test")
    console.sees("A gateway now orders a certificate")
    assert [it.retry_at for it in client.certificates() if it.host == host] == [0]
    client.remove_domain(host)


def test_the_cluster_page_has_the_dashboard_and_the_findings(console, cluster, client):
    client.add_domain("empty.test", to="/nothing-here")
    console.sign_in(cluster.admin_key)
    for _ in range(2):
        console.click("Cluster")
        console.sees("1 / 1", "empty.test", "dws domain rm empty.test", "not scheduled")
        until(lambda: console.all("#live.good"), "the dashboard is live")
        console.click("Files")
        until(lambda: "Servers alive" not in console.text, "the dashboard is gone")


def test_the_cluster_page_lists_urls_and_folds_the_routing(console, cluster, client, bucket, tmp_path):
    (tmp_path / "index.html").write_text("home")
    (tmp_path / "film.bin").write_bytes(bytes(3 << 20))
    cluster.command("deploy", tmp_path, "--to", bucket)
    client.add_domain("visited.test", to=bucket)
    files = re.search(r"^files +(\S+)", cluster.command("status").stdout, re.M)[1]

    def visit_and_find_urls():
        for path in ("/", "/film.bin"):
            with urlopen(Request(cluster.gateway + path, headers={"Host": "visited.test"})) as response:
                response.read()
        return all(f"visited.test/{name}" in console.text for name in ("index.html", "film.bin"))

    console.sign_in(cluster.admin_key)
    console.click("Cluster")
    until(visit_and_find_urls, "the files have more visits than those of other tests")
    console.sees(f"Files\n{files} (")
    assert not re.search("/_dws|epoch|routing decisions|Records", console.all("#live-panels")[0].text)
    console.photograph("cluster")
    console.all("#internals > summary")[0].click()
    console.sees("Recent routing decisions", *cluster.servers())
    console.photograph("cluster-unfolded")


def test_a_list_shows_that_it_is_loading_and_that_it_failed(console, customer, bucket):
    def fail_to_open(page):
        console.script("""
            const real = fetch, rejects = [];
            fetch = () => new Promise((_, reject) => rejects.push(reject));
            window.fail = () => { fetch = real; rejects.forEach(reject => reject(new TypeError())); };
        """)
        console.click(page)
        console.sees("Loading…")
        console.script("fail()")
        console.sees("The console did not respond")

    console.sign_in(customer)
    fail_to_open("Sites")
    console.sees("There are no sites yet")  # This list retries by itself.
    fail_to_open("Files")
    console.click("Try again")
    console.sees(bucket.strip("/"))


def test_a_file_can_be_found_and_deleted_by_keyboard_alone(console, client, customer, bucket):
    def focused():
        return console.script("return document.activeElement.ariaLabel ?? document.activeElement.textContent")

    def activate(label):
        console.sees(label.split()[0])
        for _ in range(30):
            if focused() == label:
                return console.press(Keys.ENTER)
            console.press(Keys.TAB)
        pytest.fail(f"Tab never reaches {label}")

    client.put({f"{bucket}a.txt": b"a"})
    console.open_signed_out()
    until(lambda: console.all("[name=username]:focus"), "the form has the focus")
    console.press(customer.key.id, Keys.TAB, customer.secret, Keys.ENTER)
    console.sees("Size and quota")
    activate(bucket[1:-1])
    activate("Delete a.txt")
    console.sees("This deletes")
    assert focused() == "Cancel"
    console.press(Keys.ESCAPE)
    until(lambda: focused() == "Delete a.txt", "the focus is back on the button")
    console.press(Keys.ENTER)
    console.sees("This deletes")
    activate("Delete")
    console.sees("This folder is empty")
    until(lambda: console.all("h1:focus"), "the heading has the focus")


def test_every_page_fits_a_phone_and_a_desktop_in_both_schemes(console, cluster, client, tmp_path):
    client.create_bucket("museum", quota_bytes=MIB)
    client.upload(SITE, "/museum/archive")
    client.put({"/museum/archive/robots.txt": b"User-agent: *\n", f"/museum/archive/{NASTY}{'x' * 80}": b"x"})
    client.put(
        {"/museum/archive/robots.txt": b"User-agent: *\nDisallow: /drafts/\n", "/museum/draft.txt": b"x"}
    )
    client.remove(["/museum/draft.txt"])
    client.add_domain("museum.example.org", to="/museum/www")
    curator = Api(cluster.console, client.create_access_key("curator", deploy=["/museum/www/"]).token)
    for message, preview in [("First version", 0), ("Winter opening hours", 0), ("New exhibition", 1)]:
        body = deploy_body({"/index.html": message.encode()})
        curator.ok("POST", "deploys", body, site="/museum/www/", message=message, preview=preview)
    fetch(f"{cluster.gateway}/", headers={"Host": "museum.example.org"})

    def photograph(name):
        console.photograph(f"console-{name}", schemes=("light", "dark"))

    console.open_signed_out()
    photograph("login")
    console.sign_in(cluster.admin_key)
    for name, page, parameters in [
        ("buckets", "files", {}), ("folder", "files", {"path": "/museum/archive/"}),
        ("file", "files", {"name": "/museum/archive/robots.txt"}), ("histories", "history", {}),
        ("history", "history", {"path": "/museum/"}), ("sites", "sites", {}), ("access", "access", {}),
        ("cluster", "cluster", {}), ("site", "sites", {"site": "/museum/www/"}),
    ]:  # fmt: skip
        console.go(page, **parameters)
        photograph(name)
    console.drop(tree(tmp_path / "public", {"index.html": b"x", ".env": b"x"}))
    console.sees("Leave out hidden files")
    assert console.command("dialog") == ["dws", "deploy", "public/", "--to", "/museum/www/", "--no-hidden"]
    photograph("deploy")
    console.go("files", path="/museum/archive/")
    console.drop(
        *tree(tmp_path / "new", {"index.html": b"x", "film.mp4": bytes(2 * MIB), "a": b"a"}).iterdir()
    )
    console.sees("Uploaded 1 of 3 files")
    photograph("uploads")
