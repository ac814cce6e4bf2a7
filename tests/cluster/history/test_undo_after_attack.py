"""A stolen write key destroys a restic repository and a site, while parts of the cluster fail."""

import sys
import time
from datetime import UTC, datetime
from pathlib import Path
from urllib.error import HTTPError

import boto3
import pytest
import requests

import dws
from dws.auth.keys import ClusterKeys
from dws.protocol.messages import ALIVE
from dws.supervisor.options import ClusterOptions
from dws.supervisor.supervisor import Supervisor
from tests.cluster.availability.test_several_balancers import needs_etcd
from tests.launcher.cluster import new_keys
from tests.s3.daily_work import WITHIN_S, User, program
from tests.waiting import until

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
    keys = new_keys(tmp_path / "keys")
    options = ClusterOptions(
        data=tmp_path / "data", port=0, webservers=3, balancers=3, http_port=0, http_mode="proxy", s3_port=0,
        keys=keys, restart=False,
    )  # fmt: skip
    with Supervisor(options) as cluster, cluster.client(timeout_s=WITHIN_S) as admin:
        admin.create_bucket("site", public=True)
        made = admin.create_access_key("laptop", write=["/repo", "/site"])
        s3_url = next(node.endpoint for node in cluster.nodes if node.role == "s3")
        user = User(tmp_path / "home", s3_url, Path(requests.certs.where()), "repo", made.key.id, made.secret)
        restic = user.tool(program("restic"), "-r", f"s3:{s3_url}/repo", "--no-cache", RESTIC_PASSWORD="x")
        restic("init")
        restic("backup", "files")
        dws.Site(admin, "/site").deploy(user.files)
        front_page = f"{cluster.node('gateway').endpoint}/site/index.html"
        user.compare_at(front_page, "index.html")
        good_at = datetime.fromtimestamp(time.time(), UTC).isoformat()

        cluster.kill("web-1")
        write_key = ClusterKeys.load(keys).client("write", datetime.now(UTC)).line()
        thief = user.tool(sys.executable, "-m", "dws", DWS_BALANCER=cluster.endpoint, DWS_KEY=write_key)
        destroy_repository(user)
        cluster.kill(next(it.name for it in admin.status().balancers if it.state == "leading"))
        thief("rm", "-r", "--releases", "--yes", "/site/")
        with dws.connect(cluster.endpoint, key=write_key) as stolen, pytest.raises(dws.NotAllowed):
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
        owner = user.tool(sys.executable, "-m", "dws", DWS_BALANCER=cluster.endpoint, DWS_KEYS=str(keys))
        owner("undo", "/repo", "--to", good_at, "--yes")
        owner("undo", "/site", "--to", good_at, "--yes")
        cluster.kill("web-2")

        restic("check", "--read-data", "--no-lock")
        restic("restore", "latest", "--target", "back", "--no-lock")
        user.compare("back/files")
        user.compare_at(front_page, "index.html")
