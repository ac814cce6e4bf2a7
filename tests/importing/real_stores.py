"""Real SeaweedFS and Garage servers on loopback. A test is skipped if its server is not installed."""

import json
import os
import secrets
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from loadgen.bench.peers import SeaweedFS, answers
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


class SeaweedS3(SeaweedFS):
    """With a filer that stores two copies, and `weed s3` at `url`, which checks signatures."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.access_key, self.secret_key = secrets.token_hex(10), secrets.token_hex(20)
        self.url = ""

    def _start(self) -> None:
        super()._start()
        credentials = [{"accessKey": self.access_key, "secretKey": self.secret_key}]
        identity = {"name": "bench", "credentials": credentials, "actions": ["Admin"]}
        (self._directory / "s3.json").write_text(json.dumps({"identities": [identity]}), "utf-8")
        master = f"-master={self._endpoint}"
        port, grpc = self._add("filer", "-ip=127.0.0.1", master, "-defaultReplicaPlacement=001")
        filer = f"-filer=127.0.0.1:{port}.{grpc}"
        # Of these, a release refuses those that it does not have.
        usage = subprocess.run([self._program, "s3", "-h"], capture_output=True, text=True, check=False)
        newer = {"-ip": "127.0.0.1", "-port.iceberg": "0", "-port.lance": "0"}
        flags = [f"{flag}={value}" for flag, value in newer.items() if flag in usage.stderr.split()]
        port, _ = self._add("s3", filer, "-config=s3.json", *flags)
        self.url = f"http://127.0.0.1:{port}"

    def _add(self, role: str, *flags: str) -> tuple[int, int]:
        """Its ports for HTTP and gRPC, once it answers."""
        port, grpc, log = free_port(), free_port(), self._directory / "weed.log"
        self._run(
            [self._program, role, "-ip.bind=127.0.0.1", f"-port={port}",
             f"-port.grpc={grpc}", f"-localSocket={role}.sock", *flags], log, self._directory,
        )  # fmt: skip
        self._await(lambda: answers(f"http://127.0.0.1:{port}/"), log)
        return port, grpc

    def close(self) -> None:
        """At once, since their data are thrown away."""
        for process in self._processes:
            process.kill()
        super().close()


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
