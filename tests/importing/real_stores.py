"""Real SeaweedFS and Garage servers on loopback. A test is skipped if its server is not installed."""

import os
import secrets
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from loadgen.bench.peers import SeaweedS3, answers
from tests.support.minio_server import S3Server
from tests.support.ports import free_port
from tests.support.waiting import until

GARAGE_SETTINGS = """
metadata_dir = "meta"
data_dir = "data"
db_engine = "sqlite"
replication_factor = 1
rpc_bind_addr = "{rpc_address}"
rpc_public_addr = "{rpc_address}"
rpc_secret = "{secret}"

[s3_api]
s3_region = "us-east-1"
api_bind_addr = "{address}"
"""


@contextmanager
def seaweedfs_server(directory: Path) -> Iterator[S3Server]:
    if not shutil.which("weed"):
        pytest.skip("needs weed (conda-forge: seaweedfs)")
    with SeaweedS3(directory) as server:
        yield S3Server.at(server.url, server.access_key, server.secret_key)


@contextmanager
def garage_server(directory: Path) -> Iterator[S3Server]:
    if not shutil.which("garage"):
        pytest.skip("needs garage (conda-forge: garage)")
    address, rpc_address = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
    key_id, secret = f"GK{secrets.token_hex(12)}", secrets.token_hex(32)
    settings = GARAGE_SETTINGS.format(address=address, rpc_address=rpc_address, secret=secret)
    (directory / "garage.toml").write_text(settings)
    environment = {"PATH": os.environ["PATH"], "GARAGE_CONFIG_FILE": "garage.toml", "RUST_LOG": "error"}
    options = {"cwd": directory, "env": environment, "stdin": subprocess.DEVNULL}

    def garage(command: str) -> str:
        return subprocess.check_output(["garage", *command.split()], text=True, timeout=60, **options)

    with subprocess.Popen(["garage", "server"], **options) as process:
        try:
            until(lambda: answers(f"http://{address}/"), "Garage is ready")
            garage(f"layout assign --zone one --capacity 1G {garage('node id --quiet').partition('@')[0]}")
            garage("layout apply --version 1")
            garage(f"key import --yes {key_id} {secret}")
            garage(f"key allow --create-bucket {key_id}")
            yield S3Server.at(f"http://{address}", key_id, secret)
        finally:
            process.kill()
