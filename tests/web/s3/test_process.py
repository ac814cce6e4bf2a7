"""`dws serve s3` with workers, before there is a balancer."""

import json
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

import pytest
import zmq

from dws.runtime.endpoints import bind_in_a_row
from tests.support.launcher.commands import spawn_dws
from tests.support.waiting import until


@contextmanager
def silent_balancer() -> Iterator[str]:
    with zmq.Context() as context, ExitStack() as stack:
        sockets = [stack.enter_context(context.socket(kind)) for kind in (zmq.ROUTER, zmq.ROUTER, zmq.SUB)]
        yield f"tcp://127.0.0.1:{bind_in_a_row(sockets, '127.0.0.1', 0)}"


@pytest.mark.slow
def test_workers_serve_health_checks_redact_signatures_and_exit_on_sigterm(tmp_path: Path) -> None:
    log, announced = tmp_path / "access.log", tmp_path / "node.json"
    flags = ["--port", "0", "--workers", "2", "--data", tmp_path, "--access-log", log]
    with (
        silent_balancer() as balancer,
        spawn_dws("serve", "s3", *flags, "--balancer", balancer, stdout=None, stderr=None) as gateway,
    ):
        try:
            until(announced.exists, "the gateway's node.json")
            address = json.loads(announced.read_text())["endpoint"].removeprefix("http://")
            for target, status in (
                ("/_dws/livez", 200),
                ("/minio/health/live", 200),
                ("/health", 503),
                ("/minio/health/cluster", 503),
                ("/a?X-Amz-Signature=kept", 400),
            ):
                with closing(HTTPConnection(address)) as connection:
                    connection.request("GET", target)
                    assert connection.getresponse().status == status
        finally:
            gateway.terminate()
    assert gateway.returncode == 0 and not announced.exists()
    assert "/a?X-Amz-Signature=REDACTED" in log.read_text()
