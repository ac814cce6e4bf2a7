"""A stolen write key destroys a restic repository and a site, while parts of the cluster fail."""

import time
from datetime import UTC, datetime
from pathlib import Path
from urllib.error import HTTPError

import boto3
import pytest
import requests

import dws
from dws.protocol.messages import ALIVE
from tests.cluster.actions import Shell, kill_leader, kill_node
from tests.cluster.availability.test_several_balancers import needs_etcd
from tests.support.launcher.launch import SupervisedCluster, launch
from tests.support.waiting import until
from tests.web.s3.daily_work import WITHIN_S, User, program

pytestmark = pytest.mark.slow


def destroy_repository(user: User) -> None:
    """Overwrite every object, and then delete the objects and the bucket."""
    s3 = boto3.client(
        "s3", endpoint_url=user.url, region_name="dws", aws_access_key_id=user.key,
        aws_secret_access_key=user.secret,
    )  # fmt: skip
    keys = [each["Key"] for each in s3.list_objects_v2(Bucket=user.bucket)["Contents"]]
    for key in keys:
        s3.put_object(Bucket=user.bucket, Key=key, Body=b"encrypted")
    s3.delete_objects(Bucket=user.bucket, Delete={"Objects": [{"Key": key} for key in keys]})
    s3.delete_bucket(Bucket=user.bucket)
    s3.close()


@needs_etcd
def test_undo_restores_a_restic_repository_and_a_site_after_an_attack(tmp_path: Path) -> None:
    flags = "--balancers", 2, "--http-mode", "proxy", "--s3-port", 0, "--restart", "never", "--keys"
    with launch(
        tmp_path / "data", *flags, layout=SupervisedCluster, webservers=3, repair_after_s=0
    ) as cluster:
        admin, run, s3_url = cluster.admin, Shell(cluster), cluster.s3
        admin.create_bucket("site", public=True)
        made = admin.create_access_key("laptop", write=["/repo", "/site"])
        user = User(tmp_path / "home", s3_url, Path(requests.certs.where()), "repo", made.key.id, made.secret)
        restic = user.tool(program("restic"), "-r", f"s3:{s3_url}/repo", "--no-cache", RESTIC_PASSWORD="x")
        restic("init")
        restic("backup", "files")
        dws.Site(admin, "/site").deploy(user.files)
        front_page = f"{cluster.gateway}/site/index.html"
        user.compare_at(front_page, "index.html")
        good_at = datetime.fromtimestamp(time.time(), UTC).isoformat()

        kill_node(cluster, "web-1")
        destroy_repository(user)
        kill_leader(cluster)
        run("rm -r --releases --yes /site/", role="write")
        with cluster.client(key=cluster.key("write")) as stolen, pytest.raises(dws.NotAllowed):
            stolen.purge("/repo/")
        assert not [*admin.list("/repo/"), *admin.list("/site/")]
        with pytest.raises(HTTPError, match="404") as missing:
            user.ask("GET", front_page)
        missing.value.close()

        # Only the repair of the kept versions can keep them alive through the loss of a second server.
        def is_repaired() -> bool:
            status = admin.status()
            return not any(status.page_copies[:2]) and sum(it.state == ALIVE for it in status.servers) == 2

        until(is_repaired, "the kept versions have two copies again", WITHIN_S)
        run(f"undo /repo --to {good_at} --yes")
        run(f"undo /site --to {good_at} --yes")
        kill_node(cluster, "web-2")

        restic("check", "--read-data", "--no-lock")
        restic("restore", "latest", "--target", "back", "--no-lock")
        user.compare("back/files")
        user.compare_at(front_page, "index.html")
