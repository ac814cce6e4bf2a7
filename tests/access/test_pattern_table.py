"""What visitors get from a public bucket after its policy was narrowed to single objects and patterns."""

import gzip
import json

import pytest

from dws.protocol.names import format_version
from tests.access.tables import assert_table
from tests.support.launcher.launch import launch
from tests.web.console.api_client import fetch
from tests.web.s3.read_policies import open_keys
from tests.web.s3.sender import named_sender

pytestmark = pytest.mark.slow

PATTERNS = ("logo.css", "*/pictures/*", "docs", "about", "ann/*.html", "marker/", "spa/*.js")
PUBLIC = ("logo.css", "ann/pictures/a", "ann/site/index.html", "marker/ ")
PRIVATE = ("ann/secret", "docs/index.html", "about.html", "404.html", "marker/secret")
OTHER_TARGETS = """logo.css.gz logo.css?versionId=OLD ann/pictures/ ann/pictures/missing
    ann/pictures/../secret ann/secret?/pictures/ ann/ ann/site/ docs docs/ about spa/a.js
    ?prefix=ann/pictures/ ?versions ?location"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with launch(tmp_path_factory.mktemp("patterns"), "--listings", "--mode", "proxy") as cluster:
        yield cluster


def status_of(url):
    reply = fetch(url, headers={"Accept-Encoding": "gzip"})
    assert reply.status in (400, 401, 403) or b"secret" not in reply.body, url
    return str(reply.status)


def test_anonymous_reads_follow_the_pattern_table(cluster):
    bucket = cluster.bucket(public=True, is_site=True, history_s=3600)
    cluster.admin.put({f"/{bucket}/logo.css": b"secret"})
    [old] = cluster.admin.list(f"/{bucket}/")
    files = dict.fromkeys(PUBLIC, b"open" * 500) | dict.fromkeys(PRIVATE, b"secret")
    files |= {"logo.css.gz": gzip.compress(b"secret", 0), "_redirects": b"/spa/* /about.html 200"}
    cluster.admin.put({f"/{bucket}/{key}": data for key, data in files.items()})
    assert open_keys(named_sender(cluster, write=["/"]), bucket, *PATTERNS).status == 204
    rows = [["target", "s3", "http"]]
    for target in (*map(str.strip, PUBLIC), *PRIVATE, *OTHER_TARGETS.split()):
        path = f"/{bucket}/{target.replace('OLD', format_version(old.version))}"
        rows.append([target, status_of(cluster.s3 + path), status_of(cluster.gateway + path)])
    assert_table("pattern_table.txt", rows)


@pytest.mark.parametrize("count", [200, 2000])
def test_long_list_of_objects_never_leaves_the_whole_bucket_public(cluster, count):
    bucket, owner = cluster.bucket(public=True), named_sender(cluster, write=["/"])
    keys = [f"{number:040}" for number in range(count)]
    refusal = open_keys(owner, bucket, *keys)
    assert refusal.status == 400 and b"was removed" in refusal.body
    assert not cluster.admin.bucket(bucket).public
    assert open_keys(owner, bucket, *keys[:70]).status == 204
    assert open_keys(owner, bucket, *keys).status == 400
    assert len(json.loads(owner(f"GET /{bucket}?policy").body)["Statement"][-1]["Resource"]) == 70
