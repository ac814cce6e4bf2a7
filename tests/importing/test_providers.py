"""`dws import` from imitations of providers other than MinIO, and with credentials that allow little."""

import gzip
import json
import socket
from contextlib import ExitStack, closing

import pytest
from msgspec.structs import replace

from dws.backup.listing import listed_versions
from dws.backup.stores import s3_reader
from dws.cli import exits
from dws.importing import source
from dws.protocol.extras import TAGS
from tests.backup.s3_proxy import QUICK, error
from tests.importing.provider_store import (
    ALL_BUT_LIST_AND_GET,
    B2,
    CLASS,
    DENIED,
    ENCRYPTION,
    R2,
    Amazon,
    Garage,
    Google,
    Legacy,
    Store,
)
from tests.support.launcher.cluster import new_name
from tests.support.minio_server import S3Server

slow = pytest.mark.slow
KMS = {ENCRYPTION: "aws:kms"}


class Move:
    """A provider's bucket and its import."""

    def __init__(self, cluster, store, server):
        self.cluster, self.admin, self.store, self.server = cluster, cluster.admin, store, server

    def command(self, *flags):
        url = f"s3://{self.store.name}/{self.store.folder}"
        env = self.cluster.laptop_environment | self.server.environment
        return self.cluster.command("import", url, *flags, env=env, check=False)

    def run(self, *flags):
        """Import, check that a dry run has predicted the result, and return the omissions by key."""
        results = [self.command("--json", it, *flags) for it in ("--dry-run", "--yes")]
        plan, run = (json.loads(it.stdout) for it in results)
        assert {it.exit_code for it in results} == {exits.CONFLICT if run["omissions"] else exits.OK}
        assert sorted(map(str, plan["omissions"])) == sorted(map(str, run["omissions"]))
        [planned], [done] = plan["buckets"], run["buckets"]
        assert done["error"] is None
        for promise, result in (("to_copy", "copied"), ("to_update", "updated"), ("to_remove", "removed")):
            assert planned["survey"][promise] == done["changes"][result]
        reasons = {}
        for it in run["omissions"]:
            key = it["where"].partition(f"{self.store.name}/")[2].partition(" (")[0]
            reasons[key] = reasons.get(key, "") + it["reason"]
        return reasons

    @property
    def settings(self):
        return self.admin.bucket(self.store.name).settings

    @property
    def contents(self):
        names = [it.name for it in self.admin.list(f"/{self.store.name}/")]
        return {it.split("/", 2)[2]: self.admin.get(it) for it in names}

    def versions(self, key):
        return list(listed_versions(self.admin, f"/{self.store.name}/{key}"))[::-1]

    def sizes(self, key):
        return [it.record and it.record.size for it in self.versions(key)]


@pytest.fixture
def moving(shared_cluster, monkeypatch):
    monkeypatch.setattr(source, "_RETRIES", QUICK)
    with ExitStack() as stack:

        def start(provider, **attributes):
            store = provider(new_name())
            vars(store).update(attributes)
            return store, Move(shared_cluster, store, stack.enter_context(store.running()))

        yield start


@slow
@pytest.mark.parametrize("is_limited", [False, True])
@pytest.mark.parametrize("provider", [Amazon, R2, B2, Google, Garage, Legacy])
def test_bucket_is_copied_as_planned_with_any_credential(moving, provider, is_limited, is_release_run):
    store, move = moving(provider, denied=ALL_BUT_LIST_AND_GET if is_limited else set())
    objects = {"a b+é": b"1", "empty": b"", "folder/c": b"2", "folder.d": b"3"}
    for key, body in objects.items():
        store.put(key, body)
    objects["packed"] = gzip.compress(b"text" * 50)
    headers = {"content-encoding": "gzip", "x-amz-meta-colour": "red"}
    store.put("packed", objects["packed"], headers)
    omissions = move.run()
    assert move.contents == objects and move.settings.public is False
    assert headers.items() <= move.versions("packed")[0].record.extra.items()
    assert bool(move.settings.versioning) == (store.is_versioned and not is_limited)
    assert list(omissions) == [""] * is_limited
    assert not is_limited or all(it in omissions[""] for it in ("policy", "their legal-hold", "older"))
    if is_release_run:
        store.put("empty", b"full")
        assert move.run() == omissions and move.contents == objects | {"empty": b"full"}


@slow
def test_import_of_a_folder_leaves_other_folders_alone(moving):
    store, move = moving(Amazon, denied=ALL_BUT_LIST_AND_GET)
    for key in ("ann/1", "ann/2", "anna/1", "bob/1"):
        store.put(key, b"1")
    for store.folder in ("bob/", "ann/"):
        move.run()
    store.delete("ann/2")
    assert list(move.run()) == [""] and list(move.contents) == ["ann/1", "bob/1"]


@slow
def test_plan_names_each_object_that_amazon_will_not_send(moving):
    store, move = moving(Amazon)
    cases = {
        "plain": ({}, ""),
        "instant": ({CLASS: "GLACIER_IR"}, ""),
        "tiered": ({CLASS: "INTELLIGENT_TIERING"}, ""),
        "restored": ({CLASS: "GLACIER", "x-amz-restore": 'ongoing-request="false"'}, ""),
        "frozen": ({CLASS: "DEEP_ARCHIVE"}, "archived"),
        "cooled": ({CLASS: "INTELLIGENT_TIERING", "x-amz-archive-status": "ARCHIVE_ACCESS"}, "archived"),
        "wordy": ({"x-amz-meta-note": "x" * 3000}, "too large"),
        "kms": (KMS, "--decrypt"),
        "foreign": (KMS | {f"{ENCRYPTION}-aws-kms-key-id": "forbidden"}, "kms:Decrypt"),
        "own-key": ({f"{ENCRYPTION}-customer-algorithm": "AES256"}, "customer's key"),
    }
    for key, (headers, _) in cases.items():
        store.put(key, b"content", headers)
    assert "stores the objects unencrypted" in move.command("--dry-run").stdout
    omissions, contents = move.run(), move.contents
    for key, (_, reason) in cases.items():
        assert reason in omissions.get(key, "") and (key in contents) != bool(reason)
    assert "kms" not in move.run("--decrypt") and move.contents["kms"] == b"content"


@slow
def test_unattended_import_says_that_its_plan_rests_on_a_sample(moving, monkeypatch):
    monkeypatch.setattr(source, "_SAMPLE_VERSIONS", 0)
    store, move = moving(Google)
    store.put("a", b"1", {"x-goog-encryption-kms-key-name": "key"})
    assert "copy 0 of 1" in move.command("--dry-run").stdout
    assert "only a sample" in move.command("--yes", "--decrypt").stdout and move.contents


@slow
@pytest.mark.parametrize("refusal", [DENIED, error(500, "InternalError"), (200, "<html")])
def test_bucket_stays_private_until_its_settings_can_be_read(moving, refusal):
    store, move = moving(Amazon)
    store.put("a", b"1")
    grant = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject"}
    policy = {"Statement": [grant | {"Resource": f"arn:aws:s3:::{store.name}/*"}]}
    store.replies |= {"policy": (200, json.dumps(policy)), "publicAccessBlock": refusal}
    assert "publicAccessBlock" in move.run()[""] and move.contents and move.settings.public is False
    del store.replies["publicAccessBlock"]
    assert not move.run() and move.settings.public


@slow
def test_access_block_is_imported_and_follows_the_source(moving):
    store, move = moving(Amazon)
    store.put("a", b"1")
    grant = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject"}
    policy = {"Statement": [grant | {"Resource": f"arn:aws:s3:::{store.name}/*"}]}
    for setting, is_public in (("BlockPublicPolicy", True), ("RestrictPublicBuckets", False)) * 2:
        block = (
            f"<PublicAccessBlockConfiguration><{setting}>true</{setting}></PublicAccessBlockConfiguration>"
        )
        store.replies |= {"policy": (200, json.dumps(policy)), "publicAccessBlock": (200, block)}
        assert not move.run()
        assert (move.settings.access_block, move.settings.public) == ((setting,), is_public)


@slow
def test_weaker_credential_removes_no_tags_locks_or_versions(moving):
    store, move = moving(Amazon, is_versioned=True, denied={"versioning", "object-lock"})
    store.put("a", b"1")
    store.put("a", b"22", {"x-amz-object-lock-legal-hold": "ON"}, tag="kept")
    store.put("b", b"1")
    move.run()
    before = move.versions("a")
    assert len(before) == 2 and before[1].revision.lock.legal_hold and TAGS in before[1].record.extra
    store.versions[1].headers.clear()  # Amazon leaves out the header of a lock that the caller may not read.
    store.denied |= {"tagging", "legal-hold"}
    assert list(move.run()) == [""] and move.versions("a") == before
    store.denied |= {"versions", "versionId"}
    store.delete("b")
    move.run()
    assert move.versions("a") == before and move.sizes("b")[0] == 1


@slow
def test_current_version_is_copied_without_the_permission_to_get_versions(moving):
    store, move = moving(Amazon, is_versioned=True, denied={"versionId"})
    for body in (b"old", b"new"):
        store.put("a", body)
    assert "s3:GetObjectVersion" in move.run()["a"] and move.contents == {"a": b"new"}


@slow
def test_generations_of_google_keep_their_order_and_deleted_objects_stay_deleted(moving):
    store, move = moving(Google, is_versioned=True, denied={"versioning"})
    for key in ("gone", "live"):
        for size in range(4):
            store.put(key, bytes(size))
    store.delete("gone")
    assert list(move.run()) == [""]
    assert (move.sizes("gone"), move.sizes("live")) == ([0, 1, 2, 3, None], [0, 1, 2, 3])
    store.put("gone", b"again")
    store.delete("live")
    assert list(move.run()) == [""] and move.contents == {"gone": b"again"}


@pytest.mark.parametrize(
    ("endpoint", "is_moved"),
    [
        ("", True),
        ("https://s3.amazonaws.com", True),
        ("https://s3.us-west-2.amazonaws.com", True),
        ("https://s3-fips.us-east-1.amazonaws.com", False),
        ("https://s3.example.org", False),
    ],
)
def test_redirect_changes_only_the_ordinary_addresses_of_amazon(endpoint, is_moved):
    origin = s3_reader.origin_of(S3Server.at(endpoint, "id", "secret").access, "eu-north-1")
    assert origin == ("https://s3.eu-north-1.amazonaws.com" if is_moved else endpoint)


def test_absent_setting_is_recognized_without_the_older_listing():
    class OnlyV2(Garage):
        def listing(self, request, query):
            return super().listing(request, query) if "list-type" in query else error(501, "NotImplemented")

    with OnlyV2("media").running() as server, closing(source.Source(server.access)) as opened:
        assert opened.bucket("media").setting("cors") is None


def test_bucket_moves_into_the_host_name_if_the_store_demands_it(monkeypatch):
    class VirtualHosts(Store):
        def answer(self, request, bucket, key, query):
            if not request.headers["host"].startswith("media.localhost:"):
                return error(403, "SecondLevelDomainForbidden")
            return super().answer(request, "media", bucket, query)

    monkeypatch.setattr(
        s3_reader, "open_stream", lambda _, port, *__: socket.create_connection(("127.0.0.1", port))
    )
    store = VirtualHosts("media")
    store.put("a", b"1")
    with store.running() as server:
        access = replace(server.access, endpoint=server.access.endpoint.replace("127.0.0.1", "localhost"))
        with closing(source.Source(access)) as opened:
            [key] = opened.bucket("media").keys()
            with opened.bucket("media").open(key.versions[0]) as content:
                assert content.read() == b"1"
