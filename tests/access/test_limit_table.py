"""What keys with --no-delete and --no-list get through each front end, and an imported upload key too."""

import json
from urllib.parse import urljoin

import pytest

from dws.errors import BadRequest, Refused
from dws.importing.iam import KeyImport
from dws.importing.iam_export import read_export
from dws.protocol.names import format_version
from dws.tenancy.records import LifecycleRule, token_of
from tests.access.tables import assert_table
from tests.importing.answers import s3_client
from tests.importing.iam_files import SECRET, allow, policy, write_export
from tests.support.launcher.cluster import new_name
from tests.support.launcher.launch import launch
from tests.web.console.api_client import Api, deploy_body, fetch
from tests.web.s3.sender import Credentials, Sender, deletions_xml, named_sender

pytestmark = pytest.mark.slow

#: The options of each key. Its grants are for the bucket `B`.
KEYS = {
    "write": "--write /B/",
    "no-delete": "--write /B/ --no-delete",
    "locks": "--objects /B/ --no-delete --allow-delete /B/locks/",
    "no-list": "--write /B/ --no-list",
    "root": "--write / --no-delete --no-list",
    "writeonly": "",
}
FILES = ("a", "s3", "many", "presigned", "http", "console", "moved", "locks/1", "d/a", "e/a")
STORED_RULE = LifecycleRule("old", expire_s=86_400, tags=(("state", "old"),))
#: A refusal that names one of these rights has it in its cell.
RIGHTS = {"(GetObject)": "read", "(ListBucket)": "list", "(DeleteObject)": "delete"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with launch(tmp_path_factory.mktemp("limits"), "--listings") as cluster:
        yield cluster


def tags(state):
    return f"<Tagging><TagSet><Tag><Key>state</Key><Value>{state}</Value></Tag></TagSet></Tagging>"


def lifecycle(action):
    rule = f"<Rule><Status>Enabled</Status><Filter><Prefix>d/</Prefix></Filter>{action}</Rule>"
    return f"<LifecycleConfiguration>{rule}</LifecycleConfiguration>"


def versioning(state):
    return f"<VersioningConfiguration><Status>{state}</Status></VersioningConfiguration>"


def post_form(cluster, name, bucket):
    fields = s3_client(cluster.s3, name, SECRET).generate_presigned_post(bucket, "form")["fields"]
    parts = [*((f'"{it}"', fields[it]) for it in fields), ('"file"; filename="a"', "x")]
    body = "".join(f"--X\r\nContent-Disposition: form-data; name={it}\r\n\r\n{to}\r\n" for it, to in parts)
    headers = {"Content-Type": "multipart/form-data; boundary=X"}
    return fetch(f"{cluster.s3}/{bucket}", "POST", f"{body}--X--\r\n", headers)


def s3_replies(cluster, name, bucket):
    sender = Sender(cluster.s3.removeprefix("http://"), Credentials(name, SECRET))
    version = format_version(cluster.admin.stat([f"/{bucket}/a"])[0].record.version)

    def send(line, body="", headers=None):
        line = line.replace("/B", f"/{bucket}").replace("OLD", version)
        return sender(line, body, headers)

    for line in (
        "GET /", "HEAD /B", "PUT /B", "GET /B?location", "GET /B?versioning", "GET /B", "GET /B?list-type=2",
        "GET /B?prefix=locks%2F", "GET /B?versions", "GET /B?uploads", "GET /B/a", "GET /B/a?attributes",
        "PUT /B/a", "DELETE /B/s3", "DELETE /B/locks/1", "DELETE /B/a?versionId=OLD", "DELETE /B",
    ):  # fmt: skip
        yield line, send(line, headers={"x-amz-object-attributes": "ETag"} if "attributes" in line else None)
    yield "DeleteObjects", send("POST /B?delete", deletions_xml("many"))
    yield "copy", send("PUT /B/copy", headers={"x-amz-copy-source": f"/{bucket}/a"})
    yield "form", post_form(cluster, name, bucket)
    yield "presigned DELETE", sender.unsigned(sender.presign(f"DELETE /{bucket}/presigned"))
    yield "presigned listing", sender.unsigned(sender.presign(f"GET /{bucket}"))
    yield "abort an upload", sender(f"DELETE {sender.start_upload(f'/{bucket}/large')}")
    other = named_sender(cluster, objects=[f"/{bucket}/"])
    yield "abort another key's upload", sender(f"DELETE {other.start_upload(f'/{bucket}/large')}")
    yield "tag", send("PUT /B/a?tagging", tags("new"))
    yield "tag for a rule", send("PUT /B/a?tagging", tags("old"))
    yield "keep the rules", send("PUT /B?lifecycle", send("GET /B?lifecycle").body)
    for label, action in {
        "expire": "<Expiration><Days>1</Days></Expiration>",
        "expire versions": "<NoncurrentVersionExpiration><NoncurrentDays>1</NoncurrentDays>"
        "</NoncurrentVersionExpiration>",
        "abort uploads": "<AbortIncompleteMultipartUpload><DaysAfterInitiation>1</DaysAfterInitiation>"
        "</AbortIncompleteMultipartUpload>",
    }.items():
        yield f"rule to {label}", send("PUT /B?lifecycle", lifecycle(action))
    yield "suspend versioning", send("PUT /B?versioning", versioning("Suspended"))
    yield "enable versioning", send("PUT /B?versioning", versioning("Enabled"))
    document = policy(allow("ListBucket", bucket, Principal="*"))
    yield "let everyone list", send("PUT /B?policy", json.dumps(document))


def http_replies(cluster, name, bucket):
    headers = {"Authorization": f"Bearer {token_of(name, SECRET)}"}
    for line in (
        "GET /B/a", "GET /B/d/", "GET /B/d", "PUT /B/a", "DELETE /B/http", "POST /_dws/deploy/B/www/",
    ):  # fmt: skip
        method, path = line.replace("/B", f"/{bucket}").split()
        yield line, fetch(cluster.gateway + path, method, b"" if method == "PUT" else None, headers)


def console_replies(cluster, name, bucket):
    api, folder = Api(cluster.console, token_of(name, SECRET)), f"/{bucket}/"
    release = {"site": f"{folder}www/", "release": cluster.admin.sites(folder).sites[0].release}

    def download(path, **parameters):
        link = api.send("POST", "links", name=folder + path, valid_s=60, **parameters)
        return fetch(urljoin(cluster.console, link.json["url"])) if link.status == 200 else link

    for route in ("folder", "folder-size", "deleted"):
        yield f"GET {route}", api.send("GET", route, path=folder)
    yield "list a release", api.send("GET", "folder", path=f"{folder}www/", **release)
    yield "compare releases", api.send("GET", "site-changes", **release)
    yield "describe", api.send("GET", f"files{folder}a")
    yield "download", download("a")
    yield "download a zip file", download("d/")
    yield "upload", api.send("PUT", f"files{folder}undone/a", b"x")
    moment = {
        "path": f"{folder}undone/",
        "to": cluster.admin.stat([f"{folder}e/a"])[0].record.modified + 0.001,
    }
    yield "preview an undo", api.send("GET", "undo", **moment)
    plan = Api(cluster.console, cluster.admin_token).ok("GET", "undo", **moment)["plan"]
    yield "undo the upload", api.send("POST", "undo", plan=plan, **moment)
    yield "delete a file", api.send("DELETE", f"files{folder}console")
    yield "move a file", api.send("POST", "moves", source=f"{folder}moved", target=f"{folder}target")
    yield "move a folder", api.send("POST", "moves", source=f"{folder}d/", target=f"{folder}f/")
    yield "delete a folder", api.send("DELETE", "folder", path=f"{folder}e/")
    yield "deploy", api.send("POST", "deploys", deploy_body({"/index.html": b"x"}), site=f"{folder}www/")
    yield "plan to remove the site", api.send("GET", "site-removal", site=f"{folder}www/")
    yield "plan to remove the bucket", api.send("GET", "bucket-removal", name=bucket)


def cell(reply):
    text = reply.body.decode(errors="replace")
    return "-".join([str(reply.status), *(verb for right, verb in RIGHTS.items() if right in text)])


def column(cluster, options, directory):
    bucket = cluster.bucket(public=False, history_s=3600)
    cluster.admin.set_bucket(bucket, versioning="enabled", lifecycle=[STORED_RULE])
    cluster.admin.put({f"/{bucket}/{it}": b"x" for it in FILES})
    site = deploy_body({"/index.html": b"x"})
    Api(cluster.console, cluster.admin_token).ok("POST", "deploys", site, site=f"/{bucket}/www/")
    name = new_name()
    export = write_export(directory / "iam.zip", allow("PutObject", f"{bucket}/*"), user=name)
    if options:
        flags = options.replace("/B", f"/{bucket}").split()
        cluster.command("access-key", "create", name, *flags, "--import", export)
    else:
        cluster.admin.set_bucket(bucket, is_site=False)
        KeyImport(cluster.admin, read_export(export), [bucket], lambda it: pytest.fail(it.reason)).apply()
    ways = {"http": http_replies, "console": console_replies, "s3": s3_replies}
    return {f"{way} {it}": cell(reply) for way in ways for it, reply in ways[way](cluster, name, bucket)}


def test_limited_keys_follow_their_table(cluster, tmp_path):
    columns = [column(cluster, options, tmp_path) for options in KEYS.values()]
    rows = [[label, *(it[label] for it in columns)] for label in columns[0]]
    assert_table("limit_table.txt", [["request", *KEYS], *rows])


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({"admin": True, "no_delete": True}, "--no-delete cannot be combined with --admin"),
        ({"admin": True, "no_list": True}, "--no-list cannot be combined with --admin"),
        ({"deploy": ["/b/"], "no_delete": True}, "cannot be combined with --deploy"),
        ({"objects": ["/b/"], "allow_delete": ["/b/locks/"]}, "pass both or neither"),
        ({"read": ["/b/"], "no_delete": True, "allow_delete": ["/b/locks/"]}, "is not within"),
    ],
)
def test_limit_that_cannot_be_applied_is_refused(cluster, options, cause):
    with pytest.raises(BadRequest, match=cause):
        cluster.admin.create_access_key(new_name(), **options)


def test_key_from_the_console_keeps_its_limits_after_unrestrict(cluster):
    name, api = new_name(), Api(cluster.console, cluster.admin_token)
    api.ok("POST", "keys", name=name, objects=["/b/"], no_delete=True, no_list=True, allow_delete=["/b/l/"])
    assert "access-key set" in cluster.command("access-key", "unrestrict", name, check=False).output
    listed = cluster.command("access-key", "ls").output
    assert "objects /b/ (no list; no delete except in /b/l/)" in listed and f"{name} lacks" not in listed


def test_narrowed_grants_apply_to_tokens_and_links_that_were_issued_before(cluster):
    name, kept, lost = new_name(), cluster.bucket(public=False), cluster.bucket(public=False)
    cluster.admin.put({f"/{kept}/a": b"x", f"/{lost}/a": b"x"})
    made = cluster.admin.create_access_key(name, read=[f"/{kept}/", f"/{lost}/"])
    api, s3 = Api(cluster.console, made.token), s3_client(cluster.s3, made.key.id, made.secret)
    urls = {
        it: [
            s3.generate_presigned_url("get_object", {"Bucket": it, "Key": "a"}),
            urljoin(cluster.console, api.ok("POST", "links", name=f"/{it}/a", valid_s=600)["url"]),
        ]
        for it in (kept, lost)
    }

    def statuses(bucket):
        with_token = fetch(f"{cluster.gateway}/{bucket}/a", headers=api.headers)
        return [it.status for it in (with_token, *map(fetch, urls[bucket]))]

    assert statuses(lost) == [200] * 3
    for _ in range(2):
        cluster.command("access-key", "set", name, "--read", f"/{kept}/")
    assert (statuses(kept), statuses(lost)) == ([200] * 3, [403] * 3)
    entries = [(it.action, it.detail) for it in cluster.admin.audit_log() if it.target == name]
    assert entries[1:] == [("access-key set", f"read /{kept}/ (before: read /{kept}/, read /{lost}/)")]


def test_changed_key_keeps_its_limits_unless_they_are_named(cluster):
    cluster.admin.create_access_key(name := new_name(), objects=["/b/"], no_delete=True, no_list=True)
    assert "(no list; no delete)" in cluster.command("access-key", "set", name, "--objects", "/c/").output
    assert "/c/ (no delete)" in cluster.command("access-key", "set", name, "--objects=/c/", "--list").output
    with pytest.raises(BadRequest, match="--no-delete cannot be combined with --admin"):
        cluster.admin.set_access_key(name, admin=True)


def test_new_grant_works_for_a_reused_bucket_name_and_revives_no_ended_grant(cluster):
    name, ended, new = new_name(), cluster.bucket(), cluster.bucket()
    token = cluster.admin.create_access_key(name, read=[f"/{ended}/"]).token
    for bucket in (ended, new):
        cluster.admin.remove_bucket(bucket)
        cluster.admin.create_bucket(bucket)
    with pytest.raises(Refused, match=f"leave out /{ended}/"):
        cluster.admin.set_access_key(name, read=[f"/{ended}/", f"/{new}/"])
    cluster.admin.set_access_key(name, read=[f"/{new}/"])
    assert Api(cluster.console, token).send("GET", "folder", path=f"/{new}/").status == 200


@pytest.mark.parametrize("history_s", [0, 3600, None])
def test_command_warns_if_nothing_protects_against_overwrites(cluster, history_s):
    grant = f"/{cluster.bucket(history_s=history_s)}/"
    output = cluster.command("access-key", "create", new_name(), "--objects", grant, "--no-delete").output
    assert ("by overwriting" in output) == (history_s == 0)
