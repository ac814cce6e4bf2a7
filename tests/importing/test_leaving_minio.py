"""After `dws import`, each old key and an anonymous visitor get the same answers from dws as from MinIO."""

import io
import json
import os
import re
from datetime import UTC, datetime, timedelta

import pytest
from boto3.s3.transfer import TransferConfig

from dws.cli import exits
from tests.backup.s3_proxy import Proxy, error
from tests.importing.answers import admin_of, differences, permissions, reads, s3_client, writes
from tests.importing.iam_files import OBJECTS, READ, SECRET, allow, policy, prefix_like
from tests.support.launcher.launch import launch
from tests.support.minio_server import S3Server, mc_admin, minio_server

BUCKETS = ("media", "private", "drafts", "vault")
POLICIES = {
    "owner": policy(allow("*", " ".join(f"{it} {it}/*" for it in BUCKETS))),
    "staff": policy(
        allow(OBJECTS, "drafts drafts/*"),
        allow("Get* List*", "vault/*"),
        allow(f"{OBJECTS} GetObjectTagging", "private/${aws:username}/*"),
        allow("ListBucket", "private", Condition=prefix_like("${aws:username}/*")),
    ),
    "clerk": policy(
        allow(f"{OBJECTS} GetObjectLegalHold AbortMultipartUpload GetObjectAttributes", "vault/* media/*"),
        allow("*ObjectTagging", "media/public/*"),
        allow("GetBucketLocation GetBucketPolicy", "media"),
    ),
    "viewer": policy(allow("Get* List*", "media/*")),
    "backup": policy(
        allow(f"{READ} PutObject", "private/* drafts/*"), allow("DeleteObject", "private/bob/*")
    ),
    "form": policy(allow("PutObject", "private/*")),
    "fetcher": policy(allow("GetObject GetBucketLocation", "private/*")),
}
#: The callers with the fewest rights come first, because their writes are compared in this order.
CALLERS = ("", "former", "fetcher", "form", "backup", "ann-app", "bob", "clerk", "ann")
OMISSIONS = {
    "access key former: not imported, because its group alumni is disabled",
    "access key ann: narrowed: only admin keys can release legal holds or bypass a retention in vault",
}
#: All differences besides `answers.OWN_FIELDS`, as patterns for "CALLER REQUEST FIELD: MINIO -> DWS".
KNOWN_DIFFERENCES = (
    # dws lists whole seconds, and a delete marker has the date of its import.
    r"\S+ list_.* LastModified: (.*)\.\d+\+00:00 -> \1\+00:00",
    r"\S+ list_object_versions drafts DeleteMarkers \d LastModified: .*",
    # MinIO waits for the next midnight, and an imported rule must not delete earlier.
    r"ann get_bucket_lifecycle_configuration drafts Rules 0 Expiration Days: 30 -> 31",
    # In these two, dws answers as AWS does.
    r"ann get_bucket_lifecycle_configuration drafts TransitionDefaultMinimumObjectSize: None -> .*",
    r"(ann|clerk) delete vault/(held|kept).doc #\d: 400 -> 403",
    # Visitors can neither select a version nor count tags.
    r"anonymous get_object media/.* #\d: {.*} -> 403",
    r"anonymous (get|head)_object media/.* TagCount: 1 -> None",
    # Clients ask for the location before they read a public object.
    r"anonymous (head_bucket|get_bucket_location) media: True -> False",
    # Any grant in a bucket reveals that the bucket exists. Clients ask that before they upload.
    r"(bob|form|fetcher) head_bucket private: True -> False",
)


def fill(s3):
    for name in BUCKETS:
        s3.create_bucket(Bucket=name, ObjectLockEnabledForBucket=name == "vault")
    tomorrow = datetime.now(UTC).replace(microsecond=0) + timedelta(days=1)

    def put(path, **options):
        bucket, _, key = path.partition("/")
        body = b"" if key.endswith("/") else os.urandom(100)
        s3.put_object(Bucket=bucket, Key=key, Body=body, **options)

    put(
        "media/public/ü +%.png", ContentType="image/png", CacheControl="max-age=60", Expires=tomorrow,
        ContentDisposition="attachment", ContentEncoding="gzip", ContentLanguage="de",
        Metadata={"camera": "X 100"}, Tagging="kind=a%20photo",
    )  # fmt: skip
    for path in (
        "media/publication",
        "media/u/avatars/a",
        "private/bob/a",
        "private/bobby/a",
        "private/dir/",
    ):
        put(path)
    parts = TransferConfig(multipart_threshold=5 << 20, multipart_chunksize=5 << 20)
    s3.upload_fileobj(io.BytesIO(os.urandom(6 << 20)), "private", "large", Config=parts)
    public = allow("GetObject", "media/public/* media/*/avatars/*", Principal="*")
    s3.put_bucket_policy(Bucket="media", Policy=json.dumps(policy(public)))
    s3.put_bucket_tagging(Bucket="media", Tagging={"TagSet": [{"Key": "team", "Value": "web"}]})

    put("drafts/plan.doc")
    s3.put_bucket_versioning(Bucket="drafts", VersioningConfiguration={"Status": "Enabled"})
    for key in ("plan.doc", "deleted"):
        put(f"drafts/{key}", Tagging="state=old")
        s3.delete_object(Bucket="drafts", Key=key)
    put("drafts/plan.doc")
    rule = {"ID": "tmp", "Status": "Enabled", "Filter": {"Prefix": "tmp/"}, "Expiration": {"Days": 30}}
    s3.put_bucket_lifecycle_configuration(Bucket="drafts", LifecycleConfiguration={"Rules": [rule]})

    put("vault/free.doc")
    put("vault/held.doc", ObjectLockLegalHoldStatus="ON", ChecksumAlgorithm="CRC32")
    for mode in ("COMPLIANCE", "GOVERNANCE"):
        put(
            "vault/kept.doc",
            ObjectLockMode=mode,
            ObjectLockRetainUntilDate=tomorrow,
            ChecksumAlgorithm="CRC32",
        )
    lock = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "GOVERNANCE", "Days": 2}}}
    s3.put_object_lock_configuration(Bucket="vault", ObjectLockConfiguration=lock)


def export_users(minio, home):
    for name, document in POLICIES.items():
        (home / f"{name}.json").write_text(json.dumps(document))
    mc_admin(
        minio,
        home,
        *(f"user add old {it} {SECRET}" for it in ("ann", "bob", "former")),
        *(f"policy create old {it} {it}.json" for it in ("owner", "staff")),
        "policy attach old owner --user ann",
        "group add old staff bob former",
        "policy attach old staff --group staff",
        "group add old alumni former",
        "group disable old alumni",
        f"user svcacct add old ann --access-key ann-app --secret-key {SECRET} --policy viewer.json",
        f"user svcacct add old ann --access-key clerk --secret-key {SECRET} --policy clerk.json",
        *(
            f"user svcacct add old ann --access-key {it} --secret-key {SECRET} --policy {it}.json"
            for it in ("backup", "form", "fetcher")
        ),
        "cluster iam export old",
    )
    return home / "old-iam-info.zip"


def answers_of(server, requests):
    url, admin = server.access.endpoint, admin_of(server)
    return {it or "anonymous": requests(s3_client(url, it, SECRET), admin, BUCKETS) for it in CALLERS}


def stored_files(data):
    """Return the modification time of each file in MinIO's buckets."""
    return {it: it.stat().st_mtime_ns for name in BUCKETS for it in (data / name).rglob("*")}


def run_import(cluster, proxy, export):
    secret = proxy.minio.access.secret_access_key
    source = S3Server.at(f"http://127.0.0.1:{proxy.server_port}", "root", secret)
    result = cluster.command(
        "import", "s3://", "--yes", "--json", "--iam", export, env=source.environment, check=False
    )
    assert result.exit_code == exits.CONFLICT, result.output
    assert SECRET not in result.output and secret not in result.output
    report = json.loads(result.stdout)
    assert {f"{it['where']}: {it['reason']}" for it in report["omissions"]} == OMISSIONS
    return report


@pytest.mark.slow
@pytest.mark.release
@pytest.mark.timeout(600)
def test_both_servers_give_the_same_answers_after_an_import(tmp_path):
    with (
        minio_server(tmp_path / "minio") as minio,
        launch(tmp_path / "dws") as cluster,
        Proxy(minio) as proxy,
        proxy.running(),
    ):
        fill(admin_of(minio))
        export = export_users(minio, tmp_path)
        before, files = answers_of(minio, reads), stored_files(tmp_path / "minio/data")

        proxy.rules["^(PUT|POST|DELETE) "] = error(403, "AccessDenied", "the import writes to its source")
        assert run_import(cluster, proxy, export)["downloaded_bytes"] > 6 << 20

        cluster.use_tunnel()
        proxy.rules[r"^GET /\w+/[^?]+(\?versionId=[^&]*)?$"] = error(403, "AccessDenied", "a second download")
        stored = list(cluster.admin.list("/"))
        report = run_import(cluster, proxy, export)
        assert (report["downloaded_bytes"], len(report["access_keys"]["unchanged"])) == (0, 7)
        assert list(cluster.admin.list("/")) == stored
        assert stored_files(tmp_path / "minio/data") == files

        dws = S3Server.of(cluster, admin=True)
        refused = answers_of(minio, permissions)
        written = answers_of(minio, writes)
        found = [
            *differences(before, answers_of(dws, reads)),
            *differences(refused, answers_of(dws, permissions)),
            *differences(written, answers_of(dws, writes)),
        ]
    assert [written["bob"][f"put private/{it}"] for it in ("bob/new", "new")] == ["done", 403]
    assert before["bob"]["get_object vault/held.doc"]["ObjectLockLegalHoldStatus"] == "ON"
    unexpected = [it for it in found if not any(re.fullmatch(known, it) for known in KNOWN_DIFFERENCES)]
    assert not unexpected, "\n".join(unexpected)
