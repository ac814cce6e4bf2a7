"""Moves, undos, restores and rollbacks judge each file by the patterns of its bucket's policy."""

import time

import pytest

from dws import Site
from dws.errors import Refused
from tests.support.launcher.launch import launch
from tests.web.console.api_client import fetch
from tests.web.s3.read_policies import open_keys
from tests.web.s3.sender import named_sender

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with launch(tmp_path_factory.mktemp("patterns")) as cluster:
        yield cluster


@pytest.fixture
def bucket(cluster):
    """Return a bucket in which a/1.png is public and a/2.pdf is private."""
    name = cluster.bucket(history_s=3600)
    set_policy(cluster, name, "*.png", "*/pictures/*.pdf")
    cluster.admin.put({f"/{name}/a/1.png": b"1", f"/{name}/a/2.pdf": b"2"})
    return name


def set_policy(cluster, bucket, *patterns):
    assert open_keys(named_sender(cluster, write=["/"]), bucket, *patterns).status == 204


def statuses(cluster, bucket):
    return [fetch(f"{cluster.s3}/{bucket}/a/{it}").status for it in ("1.png", "2.pdf")]


def test_move_into_a_pattern_is_refused(cluster, bucket):
    result = cluster.command("mv", f"/{bucket}/a/", f"/{bucket}/b/pictures/", check=False)
    assert result.exit_code and "2.pdf would be public" in result.stderr


def test_undo_and_restore_bring_back_only_what_the_earlier_patterns_opened(cluster, bucket, tmp_path):
    admin, moment = cluster.admin, time.time()
    cluster.command("backup", tmp_path / "backup")
    admin.remove([f"/{bucket}/a/1.png", f"/{bucket}/a/2.pdf"])
    set_policy(cluster, bucket, "*.png", "*.pdf")
    with pytest.raises(Refused, match=r"2\.pdf would come back unprotected"):
        admin.undo(f"/{bucket}/", moment)
    assert admin.undo(f"/{bucket}/a/1.png", moment, dry_run=True).changes
    cluster.command("restore", tmp_path / "backup", check=False)
    assert statuses(cluster, bucket) == [200, 404]


def test_rollback_returns_to_the_files_that_a_pattern_opened(cluster, bucket, tmp_path):
    (tmp_path / "index.html").write_text("new")
    site = Site(cluster.admin, f"/{bucket}")
    site.deploy(tmp_path)
    site.rollback()
    assert statuses(cluster, bucket) == [200, 403]


def test_patterns_are_shown_until_the_bucket_is_made_private(cluster, bucket):
    assert f"anyone in /{bucket}/*.png" in cluster.command("bucket", "ls").stdout
    cluster.command("bucket", "set", bucket, "--private")
    assert statuses(cluster, bucket) == [403, 403]
