"""`dws serve s3` with workers, before there is a balancer."""

import json
import subprocess
import sys
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from dws.runtime.processes import node_environment
from tests.waiting import until


@pytest.mark.slow
def test_workers_answer_log_no_signature_and_end_at_a_signal(tmp_path: Path) -> None:
    log, announced = tmp_path / "access.log", tmp_path / "node.json"
    flags = ["--port", "0", "--workers", "2", "--data", tmp_path, "--access-log", log]
    command = [sys.executable, "-m", "dws", "serve", "s3", *flags]
    with subprocess.Popen(command, env=node_environment()) as door:
        try:
            until(announced.exists, "the door's node.json")
            address = json.loads(announced.read_text())["endpoint"].removeprefix("http://")
            for target, status in (("/_dws/livez", 200), ("/health", 403), ("/a?X-Amz-Signature=kept", 400)):
                with closing(HTTPConnection(address)) as connection:
                    connection.request("GET", target)
                    assert connection.getresponse().status == status
        finally:
            door.terminate()
    assert door.returncode == 0 and not announced.exists()
    assert "/a?X-Amz-Signature=REDACTED" in log.read_text()
