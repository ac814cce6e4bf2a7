"""The commands, Python and the console all refuse a setting that would publish something protected."""

import json
import shlex
import time
from collections.abc import Callable
from typing import NamedTuple

import pytest
from botocore.exceptions import ClientError

import dws
from dws.access import secret_files
from dws.cli import exits
from dws.primitives.grouping import grouped
from dws.sdk import publication
from tests.access.upstream import BACKEND, running_upstream, serve_app
from tests.support.launcher.launch import launch
from tests.support.waiting import until
from tests.web.console.api_client import Api, fetch, tree
from tests.web.s3.boto import connect
from tests.web.s3.sender import Credentials, Sender

pytestmark = pytest.mark.slow

KEY = b"-----BEGIN PRIVATE KEY-----\nAAAA\n"
HOME = {"index.html": b"home"}
CHECKOUT = {".DS_Store": b"a", ".git/config": b"[core]", "prod.env": b"A=1", "id_rsa": KEY}
PROTECTED = HOME | {"_headers": b"/*\n  Basic-Auth: ann:secret\n"}


class Change(NamedTuple):
    """One change in each front end. NAME stands for the bucket, and `request` is the console's."""

    command: str
    call: Callable
    request: tuple[str, str, dict] | None


ADD_DOMAIN = Change(
    "domain add NAME.test --to /NAME --yes",
    lambda client, name: client.add_domain(f"{name}.test", to=f"/{name}"),
    ("POST", "domains", {"host": "NAME.test", "site": "/NAME/"}),
)
MAKE_PUBLIC = Change(
    "bucket set NAME --public --yes",
    lambda client, name: client.set_bucket(name, public=True),
    ("PATCH", "buckets", {"name": "NAME", "public": True}),
)
END_SITE = Change(
    "bucket set NAME --no-site", lambda client, name: client.set_bucket(name, is_site=False), None
)
REMOVE_USER = Change(
    "password rm /NAME ann --yes",
    lambda client, name: client.remove_password(f"/{name}", "ann"),
    ("DELETE", "passwords", {"path": "/NAME/", "user": "ann"}),
)
END_PASSWORD = Change(
    "password rm /NAME --yes", lambda client, name: client.remove_password(f"/{name}"), None
)
REMOVE_PROXY = Change(
    "proxy rm NAME.test/api",
    lambda client, name: client.remove_proxy(f"{name}.test/api"),
    ("DELETE", "proxies", {"name": "NAME.test/api"}),
)


def with_password(client, name):
    client.set_password(f"/{name}", "ann", "secret")


def with_domain(client, name):
    client.add_domain(f"www.{name}.test", to=f"/{name}")


def with_protected_domain(client, name):
    with_password(client, name)
    with_domain(client, name)


def as_storage(client, name):
    client.set_bucket(name, is_site=False)


def with_proxy(client, name):
    client.add_domain(f"{name}.test", to=f"/{name}")
    client.add_proxy(f"{name}.test/api", ["localhost:9"])


#: The bucket's files, its preparation, the change, a part of the refusal, and the secret that accepts it.
HAZARDS = {
    "domain for storage": ({"pay.csv": b"1"}, None, ADD_DOMAIN, "has no home page", ""),
    "domain for a secret": (HOME | {"tls/a.txt": KEY}, None, ADD_DOMAIN, "tls/a.txt", "tls/a.txt"),
    "domain without its password": (PROTECTED, as_storage, ADD_DOMAIN, "protect nothing", ""),
    "public secret": ({"a.txt": KEY}, None, MAKE_PUBLIC, "a.txt", "a.txt"),
    "public without its password": (PROTECTED, None, MAKE_PUBLIC, "protect nothing", ""),
    "end of a site's passwords": (PROTECTED, with_domain, END_SITE, "protect nothing", ""),
    "last user": ({}, with_password, REMOVE_USER, "would need no password", ""),
    "secret behind a password": ({"a.txt": KEY}, with_protected_domain, END_PASSWORD, "a.txt", "a.txt"),
    "files behind a proxy": (HOME | {"api/a.pdf": b"a"}, with_proxy, REMOVE_PROXY, "/api/a.pdf", ""),
}  # fmt: skip


def prepared(cluster, files, prepare):
    name = cluster.bucket()
    for some in grouped(files, 1000):
        cluster.admin.put({f"/{name}/{path}": files[path] for path in some})
    if prepare:
        prepare(cluster.admin, name)
    return name


@pytest.mark.parametrize("hazard", HAZARDS)
def test_hazard_stops_every_front_end_until_it_is_accepted(shared_cluster, hazard):
    cluster, (files, prepare, change, text, secret) = shared_cluster, HAZARDS[hazard]
    name = prepared(cluster, files, prepare)
    api = Api(cluster.console, cluster.admin.create_access_key(name, admin=True).token)
    command, changes = shlex.split(change.command.replace("NAME", name)), cluster.admin.audit_log()

    with pytest.raises(dws.Unsafe, match=text) as raised:
        change.call(cluster.admin, name)
    assert raised.value.reason == ("secret" if secret else "exposure")
    refused = cluster.command(*command, check=False)
    flags = ["--allow-secret", secret] if secret else ["--allow-public"]
    assert refused.exit_code == exits.UNSAFE and text in refused.stderr and " ".join(flags) in refused.stderr
    if change.request:
        method, route, parameters = change.request
        parameters = {
            key: it.replace("NAME", name) if it is not True else it for key, it in parameters.items()
        }
        reply = api.send(method, route, **parameters)
        assert reply.status == 409 and text in reply.json["error"]
    assert cluster.admin.audit_log() == changes

    cluster.command(*command, *flags)
    assert len(cluster.admin.audit_log()) == len(changes) + 1


@pytest.mark.parametrize(("files", "prepare", "change"), [
    ({}, None, ADD_DOMAIN), (PROTECTED | {"a.pdf": b"a"}, None, ADD_DOMAIN),
    ({"static/a.css": b""}, None, ADD_DOMAIN), ({"a.txt": KEY}, with_password, ADD_DOMAIN),
    ({"a.jpg": b"a"}, None, MAKE_PUBLIC), (HOME, with_proxy, REMOVE_PROXY),
    (HOME | CHECKOUT, None, ADD_DOMAIN), (CHECKOUT, None, ADD_DOMAIN), (CHECKOUT, None, MAKE_PUBLIC),
    (CHECKOUT, with_protected_domain, END_PASSWORD), ({"api/.env": b"A=1"}, with_proxy, REMOVE_PROXY),
    ({"index.yaml": b"apiVersion: v1", "web-1.0.tgz": b"a"}, None, ADD_DOMAIN),
    ({"dists/stable/InRelease": b"", "pool/a.deb": b"", ".well-known/a": b""}, None, ADD_DOMAIN),
])  # fmt: skip
def test_ordinary_change_needs_no_consent(shared_cluster, files, prepare, change):
    name = prepared(shared_cluster, files, prepare)
    changes = shared_cluster.admin.audit_log()
    change.call(shared_cluster.admin, name)
    assert len(shared_cluster.admin.audit_log()) == len(changes) + 1


INDEXES = """
    charts/index.yaml simple/six/index.html org/a/maven-metadata.xml x86_64/APKINDEX.tar.gz core.db.tar.zst
    noarch/repodata.json example.org/m/@v/list nix-cache-info src/contrib/PACKAGES.gz
"""


@pytest.mark.parametrize("path", [*INDEXES.split(), "users/7/a/index.yaml", "backup.db", "package.json"])
def test_index_of_packages_is_recognized_by_its_name(path):
    assert bool(publication._PACKAGE_INDEX.search(f"/bucket/{path}")) == (path in INDEXES.split())


def test_domain_does_not_publish_a_hidden_secret_that_was_named_before(shared_cluster, tmp_path):
    admin, name = shared_cluster.admin, shared_cluster.bucket(public=True)
    admin.upload(tree(tmp_path, HOME | {"id_rsa": KEY}), f"/{name}", allow_secret=["id_rsa"])
    admin.set_bucket(name, public=False)
    with pytest.raises(dws.Unsafe, match="private keys: id_rsa"):
        ADD_DOMAIN.call(admin, name)


def test_proxy_that_replaces_an_app_does_not_publish_the_apps_bucket(tmp_path):
    with launch(tmp_path) as cluster, running_upstream() as upstream:
        name = cluster.bucket()
        cluster.admin.add_domain("app.test", to=f"/{name}")
        serve_app(cluster, "app", f"/{name}")
        until(lambda: fetch(cluster.gateway, headers={"Host": "app.test"}).status == 200, "the app to answer")
        cluster.admin.add_proxy("app.test", [upstream])
        cluster.admin.put({f"/{name}/pay.csv": b"private"})
        assert fetch(f"{cluster.gateway}/pay.csv", headers={"Host": "app.test"}).body == BACKEND


def test_domain_does_not_publish_a_secret_of_a_release(shared_cluster, tmp_path):
    admin, name = shared_cluster.admin, shared_cluster.bucket()
    dws.Site(admin, f"/{name}").deploy(tree(tmp_path, HOME | {"a.txt": KEY}), allow_secret=["a.txt"])
    with pytest.raises(dws.Unsafe, match=r"a\.txt"):
        ADD_DOMAIN.call(admin, name)


def test_secret_among_many_files_is_found_and_equal_files_are_read_once(shared_cluster, monkeypatch):
    notes = {f"{number}.txt": b"%d" % (number % 600) for number in range(1200)}
    name = prepared(shared_cluster, HOME | notes | {"z.txt": KEY, "a.jpg": b"a"}, None)
    read = record_reads(monkeypatch)
    with pytest.raises(dws.Unsafe, match=r"private keys: z\.txt"):
        ADD_DOMAIN.call(shared_cluster.admin, name)
    assert len(read) == 602


@pytest.mark.parametrize("limit", ["publication.FILES_MAX", "publication._READ_MAX_BYTES"])
def test_search_beyond_a_limit_is_refused_until_its_folder_is_named(shared_cluster, monkeypatch, limit):
    files = {f"{number}.txt": b"%d" % number for number in range(1001)}
    admin, name = shared_cluster.admin, prepared(shared_cluster, files | {"0.pem": KEY}, None)
    monkeypatch.setattr(f"dws.sdk.{limit}", 500)
    with pytest.raises(dws.Unsafe, match=rf"not all files .* pass allow_secret=\['/{name}/'\]"):
        admin.set_bucket(name, public=True, allow_public=True, allow_secret=["0.pem"])
    with pytest.raises(dws.Unsafe, match="private keys"):
        admin.set_bucket(name, public=True, allow_secret=[f"/{name}/"])
    admin.set_bucket(name, public=True, allow_secret=[f"/{name}/", f"/{name}/0.pem"])
    admin.set_bucket(name, public=True)


def test_file_that_cannot_be_read_does_not_count_as_searched(shared_cluster, monkeypatch):
    async def unavailable(client, batch):
        raise dws.Unavailable("its host is down")

    name = prepared(shared_cluster, HOME, None)
    monkeypatch.setattr(publication, "_starts", unavailable)
    with pytest.raises(dws.Unsafe, match="its host is down"):
        ADD_DOMAIN.call(shared_cluster.admin, name)


def record_reads(monkeypatch):
    read, starts = [], publication._starts
    monkeypatch.setattr(publication, "_starts", lambda it, batch: read.extend(batch) or starts(it, batch))
    return read


def test_files_that_a_deploy_has_reviewed_are_not_read_again(shared_cluster, tmp_path, monkeypatch):
    admin, name, read = shared_cluster.admin, shared_cluster.bucket(), record_reads(monkeypatch)
    site = dws.Site(admin, f"/{name}")
    site.deploy(tree(tmp_path / "one", HOME | {"a.txt": b"a"}))
    site.edit({"/b.txt": b"b"})
    site.deploy(tree(tmp_path / "two", {"index.html": b"two"}), allow_losses=True)
    site.rollback()
    ADD_DOMAIN.call(admin, name)
    assert not read


def test_redeploy_reviews_only_what_the_active_release_has_not(shared_cluster, tmp_path, monkeypatch):
    name, searched, secret_in = shared_cluster.bucket(), [], secret_files.secret_in
    token = shared_cluster.admin.create_access_key(name, deploy=[f"/{name}"]).token
    site = dws.Site.via_gateway(shared_cluster.gateway, f"/{name}", token)
    files = {f"{number}.txt": b"%d" % number for number in range(300)} | {"a.txt": KEY, "a": b"A=1"}
    site.deploy(tree(tmp_path, files), allow_secret=["a.txt"])
    monkeypatch.setattr(secret_files, "secret_in", lambda *it: searched.append(it[0]) or secret_in(*it))
    with pytest.raises(dws.Unsafe, match=r"private keys: 7\.txt;.*credentials: a\.env"):
        site.deploy(tree(tmp_path, {"7.txt": KEY, "a.env": b"A=1"}))
    assert searched == ["7.txt", "a.env"]


@pytest.mark.parametrize("earlier", ["release", "edited release", "unreviewed release", "stored pages"])
def test_rollback_finds_a_secret_whose_content_was_replaced(shared_cluster, tmp_path, monkeypatch, earlier):
    admin, name = shared_cluster.admin, shared_cluster.bucket(public=True)
    site, files = dws.Site(admin, f"/{name}"), {f"{number}.txt": b"%d" % number for number in range(200)}
    if earlier == "unreviewed release":
        monkeypatch.setattr("dws.deploy.store.secret_record", lambda paths: None)
    if earlier == "stored pages":
        admin.put({f"/{name}/{path}": content for path, content in (files | {"z.txt": KEY}).items()})
    else:
        site.deploy(tree(tmp_path / "one", files | {"z.txt": KEY}), allow_secret=[f"{tmp_path}/one/z.txt"])
    if earlier == "edited release":
        site.edit({"/0.txt": b"edited"})
    site.deploy(tree(tmp_path / "two", {"z.txt": b"no key"}), allow_losses=True)
    with pytest.raises(dws.Unsafe, match=r"private keys: z\.txt"):
        site.rollback()
    site.rollback(allow_secret=[f"/{name}/z.txt"])


@pytest.mark.parametrize("is_deployed", [False, True])
def test_undo_does_not_publish_a_withdrawn_secret_again(shared_cluster, tmp_path, is_deployed):
    admin, name = shared_cluster.admin, shared_cluster.bucket(public=True, history_s=3600)
    site = dws.Site(admin, f"/{name}")
    if is_deployed:
        site.deploy(tree(tmp_path / "one", HOME | {"a.txt": KEY}), allow_secret=["a.txt"])
    else:
        admin.put({f"/{name}/a.txt": KEY})
    before = time.time()
    site.deploy(tree(tmp_path / "two", HOME)) if is_deployed else admin.remove([f"/{name}/a.txt"])
    with pytest.raises(dws.Unsafe, match=rf"private keys: /{name}/a\.txt"):
        admin.undo(f"/{name}", before, allow_public=True)
    shared_cluster.command("undo", f"/{name}", "--to", f"@{before}", "--yes", "--allow-secret", "a.txt")


def test_removal_of_a_proxy_never_uncovers_a_secret(shared_cluster):
    name = prepared(shared_cluster, HOME, with_proxy)
    shared_cluster.admin.put({f"/{name}/api/a.txt": KEY})
    with pytest.raises(dws.Unsafe, match="private keys"):
        shared_cluster.admin.remove_proxy(f"{name}.test/api", allow_public=True)


def test_console_predicts_exactly_the_refusal_of_a_domain(shared_cluster):
    api = Api(shared_cluster.console, shared_cluster.admin.create_access_key("predicting", admin=True).token)
    for files, needs_consent in ((HOME, False), (HOME | {"a.txt": KEY}, True)):
        name = prepared(shared_cluster, files, None)
        found = api.ok("GET", "domain-files", host=f"{name}.test", site=f"/{name}/")
        assert (found["private"], found["needs_consent"]) == (len(files), needs_consent)
        request = {"host": f"{name}.test", "site": f"/{name}/"}
        hazards = api.plan("POST", "domains", **request).json["hazards"]
        assert hazards == found["hazards"] == api.send("POST", "domains", **request).json.get("hazards", [])


def test_s3_policy_gets_the_same_review(shared_cluster):
    files = {"media/a.jpg": b"a", "media/.keep": b"", "tls/a.txt": KEY, "notes/.history": b"ls"}
    name = prepared(shared_cluster, files, None)
    key = shared_cluster.admin.create_access_key(name, write=[f"/{name}"])
    s3 = connect(Sender(shared_cluster.s3.removeprefix("http://"), Credentials(key.key.id, key.secret)))

    def open_keys(*keys, sid=""):
        resources = [f"arn:aws:s3:::{name}/{it}" for it in keys]
        allow = {"Sid": sid, "Effect": "Allow", "Principal": "*", "Action": "s3:GetObject"}
        policy = {"Version": "2012-10-17", "Statement": [allow | {"Resource": resources}]}
        s3.put_bucket_policy(Bucket=name, Policy=json.dumps(policy))

    with pytest.raises(ClientError, match=r"InvalidBucketState.*private keys: tls/a\.txt.*--allow-secret"):
        open_keys("*")
    with pytest.raises(ClientError, match=r"private keys: tls/a\.txt"):
        open_keys("tls/*", sid="DwsAllowPublic")
    assert not shared_cluster.admin.internal.config().buckets[name].opened_prefixes
    open_keys("media/*")
    open_keys("media/*", "notes/*", "tls/a.txt", sid="DwsAllowPublic")
    open_keys("*")


def test_domain_for_the_root_starts_and_stops_serving_folders_only_on_request(tmp_path):
    with launch(tmp_path, "--private-by-default") as cluster:
        site, source = dws.Site(cluster.admin, "/"), tree(tmp_path / "site", HOME)
        cluster.admin.put({"/plain/pay.csv": b"1"})
        cluster.admin.add_domain("downloads.test", to="/plain")
        cluster.admin.remove_domain("downloads.test")
        with pytest.raises(dws.Unsafe, match="including later ones"):
            cluster.admin.add_domain("a.test", to="/")
        with pytest.raises(dws.Unsafe, match="including later ones"):
            site.deploy(source, domains=["a.test"])
        assert not list(cluster.admin.list("/_dws-releases/"))
        site.deploy(source, domains=["a.test"], allow_public=True)
        cluster.admin.add_domain("b.test", to="/")
        assert [it.host for it in cluster.admin.domains()] == ["a.test", "b.test"]

        cluster.admin.put({"/docs/a": b"a"})
        with pytest.raises(dws.Unsafe, match="would then stop serving /docs/"):
            cluster.admin.set_bucket("docs", quota_bytes=1000)
        cluster.admin.set_bucket("docs", quota_bytes=1000, public=True)
