"""Which accounts of an IAM export become access keys, and what later imports do to those keys."""

import re
import shlex
import time
from random import Random

import pytest
from msgspec.structs import replace

from dws.errors import BadRequest
from dws.importing.iam import KeyImport, KeyPlanner
from dws.importing.iam_export import read_export
from dws.sdk.audited import RecordWrite, write_records
from dws.tenancy.audit import AuditEntry
from dws.tenancy.config import ClusterConfig
from dws.tenancy.records import DOCUMENT, KEYS, extra_of, key_in, setting_of
from tests.importing.iam_files import OBJECTS, READ, SECRET, allow, policy, service, write_export
from tests.support.launcher.cluster import new_name
from tests.web.console.api_client import fetch

APP = allow(OBJECTS, "media/*")
NOW = 1_800_000_000


def planned(tmp_path, statement=APP, buckets=("media",), locked=(), **options):
    account = read_export(write_export(tmp_path / "iam.zip", statement, **options)).accounts[-1]
    plan = KeyPlanner(ClusterConfig(), {}, buckets, "iam.zip", "root", NOW, locked).plan(account, None)
    assert account.secret not in f"{account}{plan}"
    return plan


def with_service(*parent, **more):
    return {"svcaccts": {"app": service(*parent, **more)}}


def in_group(status):
    return {
        "groups": {"staff": {"status": status, "members": ["ann"]}},
        "group_mappings": {"staff": {"policy": "own"}},
    }


@pytest.mark.parametrize(
    ("options", "grants", "reason"),
    [
        ({}, "objects /media/", ""),
        ({"folder": "repacked\\iam-assets\\"}, "objects /media/", ""),
        ({"user": "+" + "a" * 100}, "objects /media/", ""),
        ({"user": "ann/ops"}, "", "an access key id must have"),
        ({"secret": "two secret words"}, "", "no spaces"),
        ({"status": "disabled"}, "", "it is disabled"),
        (in_group("enabled") | {"user_mappings": {}}, "objects /media/", ""),
        (in_group("disabled"), "", "its group staff is disabled"),
        (with_service(), "objects /media/", ""),
        (with_service(status="off"), "", "it is disabled"),
        (with_service() | {"status": "disabled"}, "", "its user ann is disabled"),
        (with_service(expiration="2020-01-01T00:00:00Z"), "", "it has expired"),
        (with_service(expiration="0001-01-01T00:00:00Z"), "objects /media/", ""),
        (with_service(sessionPolicy=policy(allow(READ, "*"))), "read /media/", ""),
        (with_service(sessionPolicy=policy(allow("*", "*"))), "objects /media/", ""),
        (with_service(sessionPolicy=policy()), "", ""),
        (with_service("root"), "write /media/", "admin rights are left out"),
        (with_service("root", sessionPolicy=policy(APP)), "objects /media/", ""),
        (with_service("former-root"), "", "the export lacks its user former-root"),
        (
            with_service("uid=x", claims={"ldapUser": "uid=x"})
            | {"stsuser_mappings": {"uid=x": {"policy": "own"}}},
            "",
            "`dws access-key create app --objects /media/ --import iam.zip`",
        ),
        ({"statement": allow("*", "*")}, "write /media/", "wildcard for buckets"),
        ({"statement": allow("*", "media/*"), "locked": ["media"]}, "write /media/", "release legal holds"),
        (
            {"statement": allow("*", "*"), "buckets": [f"{it:060}" for it in range(70)]},
            "",
            "70 grants exceed",
        ),
    ],
)
def test_account_gets_its_grants_or_is_named(tmp_path, options, grants, reason):
    key, reasons = planned(tmp_path, **options)
    assert (replace(key, withheld=()).grants_text if key else "") == grants
    assert reason in " ".join(reasons) and bool(reasons) == bool(reason)


def test_unrestricted_key_does_not_gain_the_right_to_delete(tmp_path):
    own = replace(planned(tmp_path, allow(READ, "media/*")).key, withheld=(), is_unrestricted=True)
    export = write_export(tmp_path / "iam.zip", allow(f"{READ} PutObject", "media/*"))
    [account] = read_export(export).accounts
    plan = KeyPlanner(ClusterConfig(), {}, ["media"], "iam.zip", "root", NOW).plan(account, own)
    assert plan.key.grants_text == "objects /media/ (no delete)"


def test_service_account_keeps_its_expiry(tmp_path):
    assert planned(tmp_path, **with_service(expiration="2033-05-18T03:33:20Z")).key.expires_at == 2e9


@pytest.mark.parametrize(
    ("write", "cause"),
    [
        (lambda path: None, "No such file"),
        (lambda path: path.mkdir(), "it is a directory"),
        (lambda path: path.write_text(SECRET), "not a zip file"),
        (lambda path: write_export(path, groups=None), "it has no groups.json"),
        (lambda path: write_export(path, **{"old/users": {}}), "more than one users.json"),
        (lambda path: write_export(path, users={"ann": SECRET}), "users.json is invalid"),
        (lambda path: write_export(path, users=" " * (16 << 20)), "users.json is larger than 16 MiB"),
        (lambda path: write_export(path, APP | {"Unless": []}), "unknown field `Unless`"),
    ],
)
def test_wrong_file_is_refused_with_the_cause(tmp_path, write, cause):
    write(tmp_path / "iam.zip")
    with pytest.raises(BadRequest, match=f"{cause}.*mc admin cluster iam export") as raised:
        read_export(tmp_path / "iam.zip")
    assert SECRET not in str(raised.value)


def test_damaged_file_is_refused_or_read_correctly(tmp_path, seed):
    path, random = write_export(tmp_path / "iam.zip", APP), Random(seed)
    whole = path.read_bytes()
    for at in range(len(whole)):
        path.write_bytes(whole[:at] + random.randbytes(1) + whole[at + 1 :])
        try:
            outcome = read_export(path).credentials_of("ann")
        except BadRequest as error:
            outcome = str(error)
        assert outcome == ("ann", SECRET) or (outcome.startswith("cannot read") and SECRET not in outcome)


class Importer:
    """Imports one user into a cluster, again and again."""

    def __init__(self, cluster, path):
        self.cluster, self.path, self.user = cluster, path, new_name()
        self.url = f"http://{self.user}.test"

    def run(self, *buckets, actions=OBJECTS, **options):
        export = read_export(write_export(self.path, allow(actions, "*"), user=self.user, **options))
        omissions = []
        keys = KeyImport(self.cluster.admin, export, buckets, omissions.append, source_url=self.url)
        assert list(map(len, keys.survey())) == list(map(len, keys.apply()))
        return " ".join(it.reason for it in omissions)

    def may_write(self, bucket):
        headers = {"Authorization": f"Bearer dwskey:{self.user}:{SECRET}"}
        return fetch(f"{self.cluster.gateway}/{bucket}/a", "DELETE", None, headers).status not in (401, 403)


@pytest.fixture
def importer(shared_cluster, tmp_path):
    return Importer(shared_cluster, tmp_path / "iam.zip")


@pytest.mark.slow
def test_later_imports_follow_the_buckets_and_the_policy(importer, shared_cluster):
    admin = shared_cluster.admin
    first, second, site = buckets = [shared_cluster.bucket(is_site=it) for it in (None, None, True)]
    assert f"no grant for the site {site}" in importer.run(first, site)
    assert list(map(importer.may_write, buckets)) == [True, False, False]
    entries = admin.audit_log()
    importer.run(first)
    assert admin.audit_log() == entries
    importer.run(second)
    assert list(map(importer.may_write, buckets)) == [True, True, False]

    for name in (first, second):
        admin.remove_bucket(name)
        admin.create_bucket(name)
    importer.run(second)
    assert list(map(importer.may_write, buckets)) == [False, True, False]
    assert "dws access-key revoke" in importer.run(second, status="disabled")
    importer.run(second, actions=READ)
    assert not importer.may_write(second)


@pytest.mark.slow
def test_import_leaves_revoked_and_foreign_keys_alone(importer, shared_cluster):
    admin, bucket, user = shared_cluster.admin, shared_cluster.bucket(), importer.user

    def refusal(**options):
        entries, reasons = admin.audit_log(), importer.run(bucket, **options)
        assert admin.audit_log() == entries
        return reasons

    importer.run(bucket, actions=READ)
    assert "another access key with this id" in refusal(secret="of-another-server")
    admin.revoke_access_key(user)
    assert "was revoked in dws" in refusal()
    admin.create_access_key(user, read=["/other/"])
    assert "another access key with this name" in refusal()
    admin.create_access_key(new_name(), read=["/other/"], imported=(user, SECRET))
    assert "another access key with this id" in refusal()


@pytest.mark.slow
def test_printed_command_grants_the_lost_right_for_good(importer, shared_cluster):
    bucket, actions = shared_cluster.bucket(), f"{READ} DeleteObject"
    reasons = importer.run(bucket, actions=actions)
    assert not importer.may_write(bucket)
    for command in re.search("`(.*?)`", reasons)[1].split(" && "):
        assert SECRET not in shared_cluster.command(*shlex.split(command)[1:]).output
    importer.run(bucket, actions=actions)
    assert importer.may_write(bucket)
    for change in ({"users": {}}, {"status": "disabled"}):
        assert f"`dws access-key revoke {importer.user}`" in importer.run(bucket, **change)


@pytest.mark.slow
def test_import_encrypts_a_key_from_another_cluster_again(importer, shared_cluster):
    admin, bucket, page = shared_cluster.admin, shared_cluster.bucket(), KEYS + importer.user
    importer.run(bucket)
    record = admin.stat([page])[0].record
    restored = replace(setting_of(record), sealed_for="another cluster")
    write = RecordWrite(page, None, record.extra | extra_of(restored), record.version)
    admin.internal.run(write_records, [write], AuditEntry(time.time(), "", "restore", importer.user))
    importer.run(bucket)
    key = setting_of(admin.stat([page])[0].record)
    assert key.sealed_for == shared_cluster.key().server.decode()
    assert key.sealed_secret != restored.sealed_secret
    assert "another access key" not in importer.run(bucket)
    assert importer.may_write(bucket)


def test_restricted_key_that_0_8_0_stored_has_its_grants(tmp_path):
    key = planned(tmp_path).key
    stored = extra_of(key)[DOCUMENT].replace('"objects":["/', '"objects":["\\t/')
    assert stored != extra_of(key)[DOCUMENT] and key_in(KEYS + key.name, {DOCUMENT: stored}) == key


@pytest.mark.slow
def test_deleted_account_is_named_only_by_imports_from_its_server(importer, shared_cluster):
    bucket, command = shared_cluster.bucket(), f"`dws access-key revoke {importer.user}`"
    shared_cluster.admin.create_access_key(new_name(), read=[f"/{bucket}/"])
    assert "revoke" not in importer.run(bucket)
    assert "revoke" not in Importer(shared_cluster, importer.path).run(shared_cluster.bucket())
    assert command in importer.run(users={})
    importer.url = "http://another-name.test"
    assert command in importer.run(bucket, users={})
    shared_cluster.admin.revoke_access_key(importer.user)
    assert not importer.run(bucket, users={})
