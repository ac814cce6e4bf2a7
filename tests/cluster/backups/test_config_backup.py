"""Buckets, access keys and domains in `dws backup`, `restore`, `doctor` and the commands for pages."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import Result
from msgspec.structs import replace

from dws.backup.archive import Archive
from dws.backup.saver import Saver
from dws.doctor.rules.tenancy import LIFTED_QUOTA_BYTES
from dws.errors import Full, TimedOut
from dws.protocol.extras import TAGS
from dws.protocol.messages import Action, Step
from dws.protocol.names import (
    ALL_KINDS,
    AUDIT_PREFIX,
    CONFIG_PREFIX,
    FORMER_APPS,
    KEY_USE_PREFIX,
    LOCKS,
    MULTIPART_PARTS,
    S3_BUCKETS,
    Kind,
    kind_of,
)
from dws.protocol.releases import blob_name
from dws.protocol.roles import ADMIN, READ, WRITE
from dws.sdk.client import Client
from dws.sdk.config_calls import BucketInfo
from dws.tenancy.provisioning import AUTHOR
from dws.tenancy.records import AccessKey, LifecycleRule, extra_of, page_of
from dws.tenancy.records.withholding import WITHHOLDING_PAGE
from tests.support.launcher.launch import NodeCluster

pytestmark = pytest.mark.slow

PAGES = {"/shop/a": b"a" * 600, "/shop/b": b"b" * 600, "/blog/a": b"blog"}


@pytest.fixture
def client(running: NodeCluster) -> Iterator[Client]:
    """Return an admin's client of a cluster with a public folder, and a private bucket above its quota."""
    with running.client() as client:
        client.create_bucket("shop", history_s=0)
        client.put(PAGES)
        client.set_bucket("shop", quota_bytes=1000)
        yield client


def everything(client: Client, *prefixes: str) -> dict[str, int]:
    """Return the version of each page below the prefixes, or else of all that can be removed."""
    prefixes = prefixes or ("/", CONFIG_PREFIX, AUDIT_PREFIX, KEY_USE_PREFIX)
    records = (record for prefix in prefixes for record in client.list(prefix))
    return {it.name: it.version for it in records if it.name != WITHHOLDING_PAGE}


def wipe(client: Client, *prefixes: str) -> None:
    versions = everything(client, *prefixes)
    client.remove(list(versions), conditions=versions, with_config=True)


def names(client: Client, prefix: str = "/") -> list[str]:
    return [it.name for it in client.list(prefix, kinds=ALL_KINDS) if it.name != WITHHOLDING_PAGE]


def buckets_of(client: Client) -> list[BucketInfo]:
    """Return the buckets without the start of their history, which a restore moves."""
    return [
        replace(
            it, settings=it.settings and replace(it.settings, history_since=0.0),
            history=replace(it.history, since=0.0),
        )
        for it in client.buckets()
    ]  # fmt: skip


def dws(running: NodeCluster, *arguments: str | Path, role: str = ADMIN) -> Result:
    key = running.key(role)
    env = {"DWS_KEYS": None, "DWS_KEY": key.line() if key else None}
    return running.command(*arguments, env=env, check=False)


def dws_json(running: NodeCluster, *arguments: str | Path, role: str = ADMIN) -> tuple[int, Any]:
    result = dws(running, *arguments, "--json", role=role)
    assert result.stdout, result.stderr
    return result.exit_code, json.loads(result.stdout)


def back_up(running: NodeCluster, directory: Path) -> None:
    assert dws_json(running, "backup", directory, role=READ)[0] == 0


def test_plain_backup_says_that_a_recovery_needs_new_access_keys(
    running: NodeCluster, client: Client, tmp_path: Path
) -> None:
    assert "access keys" not in dws(running, "backup", tmp_path, role=READ).output
    client.create_access_key("ci", write=["/shop"])
    result = dws(running, "backup", tmp_path, role=READ)
    assert (result.exit_code, result.stderr) == (0, "") and "needs new access keys" in result.stdout


def test_everything_is_restored_even_above_the_quota(
    running: NodeCluster, client: Client, tmp_path: Path
) -> None:
    back_up(running, tmp_path)
    credentials = client.create_access_key("ci", write=["/shop"])
    client.put({KEY_USE_PREFIX + credentials.key.id: b"1"})
    client.add_domain("shop.example", to="/shop", allow_public=True)
    before = buckets_of(client), client.access_keys(), client.domains()
    audit = {record.name: (record.expires, record.extra) for record in client.list(AUDIT_PREFIX)}
    back_up(running, tmp_path)
    for path in filter(Path.is_file, tmp_path.rglob("*")):
        assert credentials.secret.encode() not in path.read_bytes()
    wipe(client)

    assert {page["action"] for page in dws_json(running, "restore", tmp_path, "--dry-run")[1]} == {"store"}
    assert not names(client)
    assert dws_json(running, "restore", tmp_path, "--permanent")[0] == 0
    assert (buckets_of(client), client.access_keys(), client.domains()) == before
    versions = everything(client)
    _, bucket_audit, *_ = sorted(it for name, it in versions.items() if name.startswith(AUDIT_PREFIX))
    assert bucket_audit < min(versions[name] for name in PAGES), "the bucket was stored before the pages"
    restored = {record.name: (record.expires, record.extra) for record in client.list(AUDIT_PREFIX)}
    assert {name: restored[name] for name in audit} == audit
    assert {entry.action for entry in client.audit_log()[len(audit) :]} == {"restore"}

    code, result = dws_json(running, "restore", tmp_path, role=WRITE)
    assert (code, result["stored"], result["kept"]) == (0, 0, 0)
    assert len(client.audit_log()) == len(restored) + 1


@pytest.mark.parametrize("use", ["none", "created by hand", "made private", "has history"])
def test_restore_replaces_the_settings_of_a_hosts_bucket_only_while_it_is_unused(
    running: NodeCluster, client: Client, tmp_path: Path, use: str
) -> None:
    saved = client.set_bucket("shop", public=True, lifecycle=[LifecycleRule("old", expire_s=86_400)])
    back_up(running, tmp_path)
    wipe(client)
    own = client.create_bucket("shop", by="" if use == "created by hand" else AUTHOR)
    if use == "made private":
        client.set_bucket("shop", public=False)
    elif use == "has history":
        client.put({"/shop/private": b"1"})
        client.remove(["/shop/private"])

    assert dws_json(running, "restore", tmp_path)[0] == 0
    expected = saved if use == "none" else own
    assert replace(client.bucket("shop").settings, history_since=expected.history_since) == expected
    assert names(client, "/shop/") == ["/shop/a", "/shop/b"]


def test_every_kind_that_is_backed_up_is_restored(
    running: NodeCluster, client: Client, tmp_path: Path
) -> None:
    internal = ["/blog/empty/ ", blob_name("/blog", b"1"), f"/blog{LOCKS[0]}", f"{S3_BUCKETS}blog"]
    client.put(dict.fromkeys([*internal, f"{MULTIPART_PARTS}blog/1/1", f"{FORMER_APPS}shop/api"], b""))
    before = everything(client).keys()
    assert set(map(kind_of, before)) == set(Kind) - {Kind.BULK, Kind.LINK}
    back_up(running, tmp_path)
    wipe(client)
    assert not everything(client)
    assert dws_json(running, "restore", tmp_path)[0] == 0
    assert before - everything(client).keys() == {name for name in before if not kind_of(name).is_backed_up}


def test_later_changes_survive_a_restore(running: NodeCluster, client: Client, tmp_path: Path) -> None:
    client.set_bucket("blog", public=True)
    client.create_access_key("ci", write=["/shop"])
    client.add_domain("shop.example", to="/shop", allow_public=True)
    back_up(running, tmp_path)
    client.set_bucket("blog", public=False)
    client.revoke_access_key("ci")
    client.remove_domain("shop.example")
    before = everything(client, CONFIG_PREFIX, KEY_USE_PREFIX)

    result = dws(running, "restore", tmp_path, "--overwrite")
    assert result.exit_code == 0
    assert everything(client, CONFIG_PREFIX, KEY_USE_PREFIX) == before
    for kept in ("the bucket 'blog'", "the access key 'ci'", "the domain 'shop.example'"):
        assert kept in result.stderr


def test_restore_does_not_reopen_a_private_bucket_or_a_revoked_key(
    running: NodeCluster, client: Client, tmp_path: Path
) -> None:
    imported = ("AKIAIOSFODNN7EXAMPLE", "s" * 40)
    client.set_bucket("blog", public=True)
    client.create_access_key("ci", write=["/shop"], imported=imported)
    back_up(running, tmp_path)
    wipe(client, CONFIG_PREFIX)
    client.set_bucket("/", public=False)
    client.create_access_key("renamed", write=["/shop"], imported=imported)
    client.revoke_access_key("renamed")

    assert dws_json(running, "restore", tmp_path)[1]["kept"] == 2
    assert not client.bucket("blog").public
    assert [info.key.name for info in client.access_keys()] == ["renamed"]


@pytest.mark.parametrize(("prefix", "bucket"), [("/shop/a", "shop"), ("/blog", "blog")])
def test_restore_of_a_prefix_keeps_its_bucket_private(
    running: NodeCluster, client: Client, tmp_path: Path, prefix: str, bucket: str
) -> None:
    client.set_bucket("/", public=False)
    client.add_domain("shop.example", to="/shop", allow_public=True)
    back_up(running, tmp_path)
    wipe(client)

    assert dws_json(running, "restore", tmp_path, prefix)[0] == 0
    assert names(client, f"/{bucket}/") == [f"/{bucket}/a"]
    assert names(client, CONFIG_PREFIX) == [f"{CONFIG_PREFIX}buckets/{bucket}"]
    assert not client.bucket(bucket).public


@pytest.mark.parametrize("role", [WRITE, ADMIN])
def test_private_pages_are_withheld_if_they_would_be_public(
    running: NodeCluster, client: Client, tmp_path: Path, role: str
) -> None:
    back_up(running, tmp_path)
    wipe(client)
    if role == ADMIN:
        client.create_bucket("shop", public=True)

    code, result = dws_json(running, "restore", tmp_path, role=role)
    assert (code, result["withheld"], result["refused"]) == (5, 2, role == WRITE)
    assert (names(client, "/shop/"), names(client, "/blog/")) == ([], ["/blog/a"])
    assert dws_json(running, "restore", tmp_path, "--allow-public", role=role)[1]["stored"] == 2


def test_pages_are_withheld_from_a_bucket_that_would_ignore_their_passwords(
    running: NodeCluster, client: Client, tmp_path: Path
) -> None:
    client.put({"/blog/staff/_headers": b"/*\n  Basic-Auth: user:password\n", "/blog/staff/a": b"secret"})
    back_up(running, tmp_path)
    wipe(client)
    client.create_bucket("blog", public=True)
    code, result = dws_json(running, "restore", tmp_path, "/blog/")
    assert (code, result["withheld"], names(client, "/blog/")) == (5, 1, ["/blog/a", "/blog/staff/_headers"])
    assert dws_json(running, "bucket", "set", "blog", "--site")[1]["site"]
    assert dws_json(running, "restore", tmp_path, "/blog/")[1]["stored"] == 1


def test_overwrite_brings_back_the_tags(running: NodeCluster, client: Client, tmp_path: Path) -> None:
    client.revise([Step(Action.TAG, "/blog/a", tags="k=saved")])
    back_up(running, tmp_path)
    client.revise([Step(Action.TAG, "/blog/a")])
    assert dws_json(running, "restore", tmp_path, "--overwrite")[1]["stored"] == 1
    assert client.stat(["/blog/a"])[0].record.extra == {TAGS: "k=saved"}


def test_restore_never_withholds_a_headers_file_with_passwords(
    running: NodeCluster, client: Client, tmp_path: Path
) -> None:
    client.put({"/_headers": b"/blog/*\n  Basic-Auth: user:password\n", "/index.html": b"private"})
    client.set_bucket("/", public=False)
    client.set_bucket("blog", public=True)
    back_up(running, tmp_path)
    wipe(client)
    assert dws_json(running, "restore", tmp_path, role=WRITE)[0] == 5
    assert dws(running, "ls").stdout.split() == ["/_headers", "/blog/a"]


@pytest.mark.parametrize("then", ["continued", "abandoned", "left by 0.5"])
def test_an_interrupted_restore_stays_private_and_can_be_finished(
    running: NodeCluster, client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, then: str
) -> None:
    def time_out(*_: object, **__: object) -> None:
        raise TimedOut("interrupted")

    back_up(running, tmp_path)
    wipe(client)
    with monkeypatch.context() as patch:
        patch.setattr(Client, "put", time_out)
        patch.chdir(tmp_path)
        assert dws(running, "restore", ".", "--permanent").exit_code == 4
    assert not client.bucket("shop").public and not names(client, "/shop/")
    [change] = client.bulk_changes()
    assert change.arguments == (str(tmp_path), "--at", Archive(tmp_path).chosen(), "--permanent")
    if then == "abandoned":
        client.abandon_bulk_change(change.id)
        with pytest.raises(Full):
            client.put({"/shop/c": bytes(3000)})
    elif then == "left by 0.5":
        client.set_bucket("shop", quota_bytes=LIFTED_QUOTA_BYTES)

    assert dws_json(running, "restore", *change.arguments)[0] == 0
    assert client.get_many(list(PAGES)) == PAGES and not client.bulk_changes()
    assert client.bucket("shop").settings.quota_bytes == 1000
    with pytest.raises(Full):
        client.put({"/shop/c": b"c"})


@pytest.mark.usefixtures("without_snapshots")
def test_backup_includes_buckets_added_or_removed_while_it_runs(
    running: NodeCluster, client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    save = Saver._save

    def save_and_change(*arguments: Any) -> Iterator[Any]:
        yield from save(*arguments)
        if names(client, "/shop/"):
            client.remove(names(client, "/shop/"))
            client.remove_bucket("shop")
            client.set_bucket("blog", public=False)

    monkeypatch.setattr(Saver, "_save", save_and_change)
    assert dws_json(running, "backup", tmp_path, role=READ)[0] == 5  # its files are from different moments
    wipe(client)
    assert dws_json(running, "restore", tmp_path)[0] == 0
    assert [(it.name, it.public, it.pages) for it in client.buckets()] == [
        ("blog", False, 1),
        ("shop", False, 2),
    ]


def test_the_audit_log_does_not_hide_the_loss_of_all_pages(
    running: NodeCluster, client: Client, tmp_path: Path
) -> None:
    client.add_domain("shop.example", to="/shop", allow_public=True)
    back_up(running, tmp_path)
    client.remove(list(PAGES))
    assert dws_json(running, "backup", tmp_path, "--keep", "1")[1]["prune_refused"]


def test_commands_for_pages_leave_the_configuration_alone(
    running: NodeCluster, client: Client, tmp_path: Path
) -> None:
    client.put({f"{KEY_USE_PREFIX}ID": b"1"})
    before = everything(client, CONFIG_PREFIX, AUDIT_PREFIX, KEY_USE_PREFIX)
    assert dws(running, "ls").stdout.split() == sorted(PAGES)
    assert dws(running, "ls", "/_dws/config").stdout.split() == [
        f"{CONFIG_PREFIX}buckets/shop",
        WITHHOLDING_PAGE,
    ]
    assert dws(running, "get", "-r", "/", "-o", tmp_path).exit_code == 0
    assert sorted(path.name for path in tmp_path.iterdir()) == ["blog", "shop"]
    assert (
        dws_json(running, "put", tmp_path / "blog", "--to", "/", "--delete", "-y", role=WRITE)[1]["removed"]
        == 3
    )
    assert dws_json(running, "rm", "-r", "-y", "--releases", "/", role=WRITE) == (
        0,
        {"removed": 1, "missing": []},
    )
    for refused in (
        ("rm", "-r", "-y", "/_dws/config"),
        ("rm", f"{CONFIG_PREFIX}buckets/shop"),
        ("put", tmp_path / "blog", "--to", f"{CONFIG_PREFIX}buckets"),
        ("put", "-", "--to", f"{CONFIG_PREFIX}buckets/shop"),
    ):
        result = dws(running, *refused)
        assert result.exit_code == 2 and "reserved for the cluster's" in result.stderr
    # A large removal adds an audit entry.
    after = everything(client)
    assert {it: after[it] for it in after if it in before or not it.startswith(AUDIT_PREFIX)} == before


def test_doctor_and_restore_report_bucket_key_and_domain_problems(
    running: NodeCluster, client: Client, tmp_path: Path
) -> None:
    client.put({S3_BUCKETS + name: b"" for name in ("blog", "closed", "shop", "state")})
    client.create_access_key("short", read=["/shop"], valid_s=3600)
    foreign = AccessKey("foreign", "ID", b"sealed", "another key file", admin=True)
    client.put({page_of(foreign): b""}, extras={page_of(foreign): extra_of(foreign)})
    for host, prefix in {"shop.example": "/shop", "root.example": "/", "typo.example": "/shpo"}.items():
        client.add_domain(host, to=prefix, allow_public=True)

    notices = {it["code"]: it for it in dws_json(running, "doctor", role=READ)[1]["notices"]}
    expected = {
        "bucket-full": "shop", "access-key-expiring": "short", "access-key-unusable": "foreign",
        "domain-empty": "typo.example",
    }  # fmt: skip
    assert {code: notices[code]["where"] for code in expected} == expected

    back_up(running, tmp_path)
    wipe(client)
    assert dws_json(running, "restore", tmp_path, "/_dws/config")[1]["unusable_keys"] == ["foreign"]


def test_the_prefix_of_a_domain_is_a_site_root(running: NodeCluster, client: Client, tmp_path: Path) -> None:
    (tmp_path / "_redirects").write_text("/old /new\n")
    assert "no effect" in dws(running, "put", tmp_path, "--to", "/blog").stderr
    assert "rules-misplaced" in dws(running, "doctor", "--json").stdout
    client.add_domain("blog.example", to="/blog")
    assert "no effect" not in dws(running, "put", tmp_path, "--to", "/blog").stderr
    assert "rules-misplaced" not in dws(running, "doctor", "--json").stdout


def test_rule_files_in_a_new_bucket_are_reported_until_it_is_a_site(
    running: NodeCluster, client: Client, tmp_path: Path
) -> None:
    (tmp_path / "_headers").write_text("/*\n  Basic-Auth: user:password\n")
    assert not dws_json(running, "bucket", "create", "media")[1]["site"]
    assert not dws(running, "put", tmp_path, "--to", "/media").stderr
    assert "rules-ignored" in dws(running, "doctor", "--json").stdout
    client.add_domain("media.example", to="/media", allow_public=True)
    assert "rules-" not in dws(running, "doctor", "--json").stdout
    client.add_domain("new.example", to="/new")
    assert client.create_bucket("new").is_site and client.create_bucket("blog").is_site
    assert "always a site" in dws(running, "bucket", "set", "/", "--no-site").stderr


def test_restore_names_the_settings_that_an_existing_bucket_lacks(
    running: NodeCluster, client: Client, tmp_path: Path
) -> None:
    client.set_bucket("shop", lifecycle=[LifecycleRule(abort_s=86_400)])
    back_up(running, tmp_path)
    client.set_bucket("shop", lifecycle=[])
    assert "'shop' lack the backup's lifecycle rules;" in dws(running, "restore", tmp_path).stderr
