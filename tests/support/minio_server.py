"""A real MinIO server on loopback, and helpers for using any S3 server as a backup store."""

import os
import secrets
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import botocore.session
import pytest

from dws.backup.stores.s3_access import S3Access
from dws.backup.stores.s3_client import RetryPolicy, S3Client
from loadgen.bench.peers import answers
from tests.support.launcher.cluster import Cluster, new_name
from tests.support.ports import free_port
from tests.support.waiting import until

# Each S3Client has its own session, which would spend most of its time on parsing the same service models.
botocore.session.create_loader = cache(botocore.session.create_loader)


class S3Server(NamedTuple):
    """A server's address, with one access key."""

    access: S3Access

    @classmethod
    def at(cls, url: str, key_id: str, secret: str) -> "S3Server":
        return cls(S3Access(endpoint=url, access_key_id=key_id, secret_access_key=secret))

    @classmethod
    def of(cls, cluster: Cluster, **grants: Any) -> "S3Server":
        """Return a cluster's S3 gateway with a new access key."""
        made = cluster.admin.create_access_key(new_name(), **grants)
        return cls.at(cluster.s3, made.key.id, made.secret)

    @property
    def environment(self) -> dict[str, str]:
        """The variables that point a command at this server, whatever the user's own settings are."""
        return {
            "AWS_ENDPOINT_URL": self.access.endpoint,
            "AWS_ENDPOINT_URL_S3": self.access.endpoint,
            "AWS_ACCESS_KEY_ID": self.access.access_key_id,
            "AWS_SECRET_ACCESS_KEY": self.access.secret_access_key,
            "AWS_SESSION_TOKEN": "",
            "AWS_EC2_METADATA_DISABLED": "true",
        }

    def client(self, bucket: str) -> closing[S3Client]:
        return closing(S3Client(bucket, self.access, RetryPolicy()))

    def call(self, bucket: str, operation: str, **parameters: Any) -> dict[str, Any]:
        with self.client(bucket) as client:
            return client.call(operation, operation, **parameters)

    def bucket(self, lock_days: int = 0) -> str:
        """Create a bucket and return its name. With `lock_days`, it has a default compliance retention."""
        name = new_name()
        self.call(name, "create_bucket", ObjectLockEnabledForBucket=bool(lock_days))
        if lock_days:
            self.set_retention(name, lock_days)
        return name

    def set_retention(self, bucket: str, days: int) -> None:
        rule = {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": days}}
        settings = {"ObjectLockEnabled": "Enabled", "Rule": rule}
        self.call(bucket, "put_object_lock_configuration", ObjectLockConfiguration=settings)


@contextmanager
def minio_server(directory: Path, **variables: str) -> Iterator[S3Server]:
    """Run MinIO and yield it with its root key. Skip the test if MinIO is not installed."""
    if not shutil.which("minio"):
        pytest.skip("needs minio (conda-forge: minio-server)")
    directory.mkdir(exist_ok=True)
    address, secret = f"127.0.0.1:{free_port()}", secrets.token_hex(16)
    environment = {
        "PATH": os.environ["PATH"], "HOME": str(directory), "MINIO_UPDATE": "off", "MINIO_BROWSER": "off",
        "MINIO_ROOT_USER": "root", "MINIO_ROOT_PASSWORD": secret, **variables,
    }  # fmt: skip
    command = ["minio", "server", "--quiet", "--address", address, directory / "data"]
    with subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL) as process:
        try:
            until(lambda: answers(f"http://{address}/minio/health/cluster", 200), "MinIO is ready")
            yield S3Server.at(f"http://{address}", "root", secret)
        finally:
            process.kill()


def mc_admin(minio: S3Server, home: Path, *commands: str) -> None:
    """Run `mc admin` commands in `home`, with the server as the alias `old`. Skip the test without mc."""
    if not shutil.which("mc"):
        pytest.skip("needs mc (conda-forge: minio-client)")
    url = minio.access.endpoint.replace("//", f"//root:{minio.access.secret_access_key}@")
    environment = {"PATH": os.environ["PATH"], "HOME": str(home), "MC_HOST_old": url, "MC_UPDATE": "off"}
    for command in commands:
        subprocess.run(["mc", "admin", *command.split()], cwd=home, env=environment, check=True, timeout=60)
