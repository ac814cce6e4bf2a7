"""examples/raw_client.py, which knows the protocol from its reference alone, against a real cluster."""

import ast
import importlib.util
import os
import random
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from dws.protocol.limits import CHUNK_BYTES
from tests.cluster.actions import unused_endpoint
from tests.support.launcher.launch import NodeCluster, launch

ROOT = Path(__file__).resolve().parents[3]
SCRIPT = ROOT / "examples" / "raw_client.py"
WITHIN_S = 30.0

SMALL = b"<h1>hello</h1>\n"
LARGE = random.Random(1).randbytes(2 * CHUNK_BYTES + 5)
PAGES = {"/small": SMALL, "/empty": b"", "/large": LARGE, "/ünï": b"x", "/chunk": LARGE[:CHUNK_BYTES]}


@pytest.fixture(scope="module")
def cluster(shared_nodes: NodeCluster) -> NodeCluster:
    shared_nodes.admin.put(PAGES)
    return shared_nodes


@pytest.fixture(scope="module")
def script() -> Iterator[Any]:
    """The script's functions, in this process; slow answers are waited for, and give it nothing to say."""
    spec = importlib.util.spec_from_file_location("raw_client", SCRIPT)
    assert spec is not None and spec.loader is not None
    module: Any = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    module.WAIT_S = module.GIVE_UP_S = module.PUT_WAIT_S = WITHIN_S
    yield module
    module.context.destroy(linger=0)


def raw_client(endpoint: str, *arguments: str, **environment: str) -> "subprocess.CompletedProcess[bytes]":
    return subprocess.run(
        [sys.executable, str(SCRIPT), endpoint, *arguments],
        capture_output=True, timeout=WITHIN_S, env=os.environ | environment, check=False,
    )  # fmt: skip


def test_raw_client_imports_only_zmq_msgpack_blake3_and_the_stdlib() -> None:
    nodes = list(ast.walk(ast.parse(SCRIPT.read_text("utf-8"))))
    imported = {alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names}
    imported |= {str(node.module) for node in nodes if isinstance(node, ast.ImportFrom)}
    packages = {name.partition(".")[0] for name in imported}
    assert packages - set(sys.stdlib_module_names) == {"zmq", "msgpack", "blake3"}


@pytest.mark.parametrize("name", PAGES)
def test_raw_client_get_returns_the_exact_page_content(
    cluster: NodeCluster, script: Any, name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert script.get(cluster.endpoint, name) == PAGES[name]
    assert capsys.readouterr() == ("", "")


def test_raw_client_exits_with_an_error_for_a_missing_page(cluster: NodeCluster, script: Any) -> None:
    with pytest.raises(SystemExit, match=r"^raw_client: page not found: /nowhere$"):
        script.get(cluster.endpoint, "/nowhere")


@pytest.mark.parametrize(
    "pages",
    [
        {"/put": SMALL},
        {"/put": SMALL + b"changed"},
        {"/put": b""},
        {"/put/large": LARGE},
        {
            "/put/a": b"a",
            "/put/ünï": b"",
            "/put/large": LARGE,
            "/put/chunk": PAGES["/chunk"],
            "/small": SMALL,
        },
        {"/put/a": b"a", "/put/ünï": b""},
    ],
    ids=["new", "changed", "empty", "large", "several, some of them there", "all there"],
)
def test_raw_client_put_stores_pages_on_two_servers(
    cluster: NodeCluster, script: Any, pages: dict[str, bytes], capsys: pytest.CaptureFixture[str]
) -> None:
    script.put(cluster.endpoint, pages)
    assert capsys.readouterr() == ("", "")
    cluster.check_all_stored(pages)
    assert {name: script.get(cluster.endpoint, name) for name in pages} == pages


@pytest.mark.slow
def test_raw_client_retries_a_put_after_a_balancer_restart(
    script: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    upload, batches = script.upload, []
    with launch(tmp_path, layout=NodeCluster) as cluster:

        def restarting(balancer: str, batch: bytes, *rest: Any) -> None:
            if not batches:
                cluster.kill("balancer")
                cluster.start("balancer")
            batches.append(batch)
            upload(balancer, batch, *rest)

        monkeypatch.setattr(script, "upload", restarting)
        script.put(cluster.endpoint, {"/restarted": SMALL})
        assert len(set(batches)) > 1
        cluster.check_stored("/restarted", SMALL)


def test_files_are_put_from_the_command_line(cluster: NodeCluster, script: Any, tmp_path: Path) -> None:
    (tmp_path / "one").write_bytes(SMALL)
    (tmp_path / "two").write_bytes(LARGE)
    result = raw_client(cluster.endpoint, "/one", str(tmp_path / "one"), "/two", str(tmp_path / "two"))
    assert (result.returncode, result.stdout, result.stderr) == (0, b"", b"")
    assert script.get(cluster.endpoint, "/two") == LARGE


def test_raw_client_reports_the_reason_for_a_refused_put(cluster: NodeCluster) -> None:
    result = raw_client(cluster.endpoint, "/slash/", str(SCRIPT))
    assert result.returncode == 1
    assert b"bad-name: file name '/slash/': has an empty segment" in result.stderr
    assert result.stderr.endswith(b"raw_client: nothing was stored\n")


def test_ping_example_in_the_protocol_reference_works(cluster: NodeCluster) -> None:
    text = (ROOT / "docs" / "reference/protocol.md").read_text("utf-8")
    [code] = re.findall(r"^```python\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    assert "tcp://127.0.0.1:5600" in code
    code = code.replace("tcp://127.0.0.1:5600", cluster.endpoint)
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, timeout=WITHIN_S, check=True)
    assert b"\\xa4pong\\xa8balancer" in result.stdout


def test_raw_client_warns_of_unverified_digests_without_blake3(cluster: NodeCluster, tmp_path: Path) -> None:
    (tmp_path / "blake3.py").write_text("raise ImportError\n", "utf-8")
    result = raw_client(cluster.endpoint, "/large", PYTHONPATH=str(tmp_path))
    assert (result.returncode, result.stdout == LARGE) == (0, True)
    # Behind it there may be more: that a node took its time to answer.
    assert result.stderr.splitlines()[0] == b"raw_client: blake3 is not installed; digests not verified"


def test_raw_client_reports_an_invalid_endpoint() -> None:
    result = raw_client("nonsense", "/small")
    assert result.returncode == 1
    assert result.stderr.startswith(b"raw_client: nonsense: ")


def test_raw_client_fails_over_from_an_unresponsive_holder(
    cluster: NodeCluster,
    script: Any,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    located = script.locate(cluster.endpoint, "/large")
    # As if it were asked before the silence shows.
    monkeypatch.setattr(script, "locate", lambda balancer, name: located)
    monkeypatch.setattr(script, "WAIT_S", 0.3)
    endpoint = located[1][0]
    hanging = next(name for name, node in cluster.nodes.items() if node.endpoint == endpoint)
    cluster.pause(hanging)
    try:
        assert script.get(cluster.endpoint, "/large") == LARGE
    finally:
        cluster.resume(hanging)
        cluster.wait_alive()
    assert f"raw_client: no reply from {endpoint} to digests within 0.3 s\n" in capsys.readouterr().err


def test_raw_client_times_out_and_names_the_unreachable_endpoint(
    script: Any, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(script, "WAIT_S", 0.1)
    monkeypatch.setattr(script, "GIVE_UP_S", 0.3)
    endpoint = unused_endpoint()
    with pytest.raises(SystemExit, match=r"^raw_client: gave up on /small after 0\.3 s$"):
        script.get(endpoint, "/small")
    said = capsys.readouterr().err.splitlines()
    assert set(said) == {f"raw_client: no reply from {endpoint} to locate within 0.1 s"}
