"""The clients on imitations of macOS and Windows, against a real cluster.

If WINDOWS_PYTHON names a command that starts Python for Windows under Wine, it replaces that imitation.
"""

import os
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.launcher.launch import NodeCluster, launch
from tests.support.minio_server import minio_server
from tests.support.ports import free_port
from tests.web.certificates.issuing import Issued

HERE = Path(__file__).parent
DWS = HERE.parents[1] / "dws/__main__.py"

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("system", ["darwin", "win32"])]


def imitated_python(system):
    return [sys.executable, "-X", "warn_default_encoding", HERE / "other_system.py", system]


def run(system, *arguments, stdin=b""):
    """Run a program that must succeed, and return its output."""
    real = os.environ.get("WINDOWS_PYTHON") if system == "win32" else None
    python = [*shlex.split(real), "-P"] if real else imitated_python(system)
    done = subprocess.run([*python, *arguments], input=stdin, capture_output=True, check=False)
    assert done.returncode == 0 and b"Traceback" not in done.stderr, done.stderr.decode(errors="replace")
    return done.stdout


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DWS_CONFIG", "")
    monkeypatch.delenv("PYTHONIOENCODING", raising=False)


@pytest.fixture
def cluster(system, tmp_path, monkeypatch):
    run(system, DWS, "keys", "init", "keys")
    keys = shutil.copy("keys", tmp_path / "server-keys")
    keys.chmod(0o600)
    with launch(tmp_path, layout=NodeCluster, keys=keys, dead_s=60.0) as running:
        running.gateway = running.serve("gateway", "gateway")
        monkeypatch.setenv("DWS_BALANCER", running.endpoint)
        monkeypatch.setenv("DWS_KEYS", "keys")
        monkeypatch.setenv("DWS_TIMEOUT_S", "60")
        yield running


def test_commands_and_library_work(system, cluster, monkeypatch):
    certificate = Issued("shop.test", issuer := Issued("Issuer"))
    Path("pair.pem").write_text(certificate.pem + issuer.pem + certificate.key_pem)
    run(system, HERE / "commands_program.py", cluster.gateway)
    key = run(system, DWS, "keys", "show", "write").decode().strip()
    run(system, HERE / "library_program.py", cluster.endpoint, key)
    content = bytes(range(256)) + b"\r\n"
    run(system, DWS, "put", "-", "--to", "/piped", stdin=content)
    assert run(system, DWS, "get", "/piped", "-o", "-") == content

    monkeypatch.delenv("DWS_BALANCER")
    monkeypatch.delenv("DWS_KEYS")
    shutil.rmtree("good")
    run(system, HERE / "library_program.py", cluster.gateway, cluster.admin_token)
    for variable in ("HOME", "APPDATA", "XDG_CONFIG_HOME"):
        monkeypatch.setenv(variable, str(Path.cwd()))
    run(system, DWS, "login", cluster.gateway, "--profile", "work", stdin=cluster.admin_token.encode())
    assert run(system, DWS, "get", "/piped", "-o", "-", "--profile", "work") == content


def test_import_copies_a_bucket(system, cluster, tmp_path, monkeypatch):
    with minio_server(tmp_path / "minio") as minio:
        minio.call(bucket := minio.bucket(), "put_object", Key="a/b", Body=b"line\r\n")
        for name, value in minio.environment.items():
            monkeypatch.setenv(name, value)
        run(system, DWS, "import", "s3://", "--yes")
    assert cluster.admin.get(f"/{bucket}/a/b") == b"line\r\n"


def test_patterns_program_runs_on_other_systems(system):
    assert run(system, HERE / "patterns_program.py") == b""


def test_exclude_is_not_expanded_and_output_is_utf_8(system):
    Path("inner").mkdir()
    for name in ("a.bak", "inner/b.bak", "日本"):
        Path(name).touch()
    no_cluster = ("-b", f"tcp://127.0.0.1:{free_port()}", "--timeout", "0.1")
    printed = run(system, DWS, "put", ".", "--exclude", "*.bak", "--dry-run", *no_cluster)
    assert printed.decode() == "日本 → /日本\n"


def test_watchdog_ends_a_program_that_ignores_ctrl_c(system):
    Path("hung.py").write_text(
        "import time\nfrom patterns.zeromq import interrupts\ninterrupts.begin('interrupted')\n"
        "with interrupts.noted(0.1):\n    print(flush=True)\n    time.sleep(300)\n"
    )
    command = [*imitated_python(system), "hung.py"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
        process.stdout.readline()
        process.send_signal(signal.SIGINT)
        assert (process.stdout.read(), process.wait()) == (b"interrupted\n", 130)
