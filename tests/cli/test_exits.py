"""Exit codes: of errors, of wrong usage and of interrupts, each with one line that says why."""

import subprocess
import sys
from pathlib import Path

import click
import pytest

from dws import errors
from dws.cli import exits
from dws.cli.program import program
from tests.cli.fake_client import FakeClient, Run

ROOT = Path(__file__).resolve().parents[2]


CODES = [
    (errors.NotFound, 3),
    (errors.Unreachable, 4),
    (errors.TimedOut, 4),
    (errors.OutcomeUnknown, 4),
    (errors.TryAgain, 4),
    (errors.Unavailable, 4),
    (errors.Conflict, 5),
    (errors.IntegrityError, 5),
    (errors.BadName, 2),
    (errors.ConfigError, 2),
    (errors.TooFewServers, 1),
    (errors.Full, 1),
    (errors.OverBound, 1),
    (errors.NeverStored, 1),
    (errors.WrongCluster, 1),
    (errors.DwsError, 1),
]


@pytest.mark.parametrize(("kind", "code"), CODES, ids=lambda value: getattr(value, "__name__", str(value)))
def test_each_error_has_its_exit_code_and_one_line(
    run: Run, client: FakeClient, kind: type[errors.DwsError], code: int
) -> None:
    client.raises = kind("it went wrong at tcp://127.0.0.1:5600")
    result = run("status")
    assert result.exit_code == code
    assert result.stdout == ""
    assert result.stderr.startswith("dws: error: it went wrong at tcp://127.0.0.1:5600")
    assert result.stderr.count("\n") == 1


def test_every_protocol_error_maps_to_a_documented_exit_code() -> None:
    assert {exits.code_of(kind("")) for kind in errors.BY_CODE.values()} <= set(exits.MEANINGS)
    assert exits.code_of(ValueError()) == exits.FAILED


def test_ctrl_c_exits_130_with_a_short_message(
    run: Run, client: FakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "status", lambda: (_ for _ in ()).throw(KeyboardInterrupt))
    result = run("status")
    assert (result.exit_code, result.stderr.strip()) == (130, "dws: interrupted")


@pytest.mark.parametrize("entry", ["dws/__main__.py", "loadgen/__main__.py", "run_cluster.py"])
def test_ctrl_c_during_module_imports_exits_130(entry: str) -> None:
    code = (
        "import runpy, signal, sys\n"
        "class Interrupting:\n"
        "    def find_spec(self, name, *_):\n"
        "        if name == 'click': signal.raise_signal(signal.SIGINT)\n"
        "sys.meta_path.insert(0, Interrupting())\n"
        f"runpy.run_path({entry!r}, run_name='__main__')\n"
    )
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 130, done.stderr
    assert done.stderr.endswith(": interrupted\n") and done.stderr.count("\n") == 1


def test_unexpected_exception_is_reported_as_a_bug_with_a_traceback(run: Run, client: FakeClient) -> None:
    client.raises = ZeroDivisionError("oops")
    result = run("status")
    assert result.exit_code == 1
    assert "Traceback" in result.stderr
    assert "bug" in result.stderr.splitlines()[-1]


USAGE_ERRORS = [
    (["frobnicate"], "frobnicate"),
    (["put"], "PATH"),
    (["put", "x", "--if-absent", "--if-version", "1.1"], "mutually exclusive"),
    (["put", "x", "--if-version", "seventeen"], "EPOCH.COUNTER"),
    (["put", "-"], "--to"),
    (["put", "-", "x", "--to", "/a"], "must be the only source"),
    (["put", "x", "--to", "docs"], "must start with '/'"),
    (["put", "x", "--copies", "99"], "copies"),
    (["put", "x", "--copies", "two"], "two"),
    (["get"], "NAME"),
    (["get", "index.html"], "must start with '/'"),
    (["get", "/a/../b"], "'..'"),
    (["get", "-r", "/", "-o", "-"], "-r cannot write to standard output"),
    (["get", "-r", "/", "-o", "x"], "-o x is a file, but -r requires a new or existing directory"),
    (["get", "/a", "/b", "-o", "x"], "-o x is a file, but downloading 2 files requires a new"),
    (["ls", "docs"], "must start with '/'"),
    (["rm", "-r", "/"], "--yes"),
    (["rm", "/_dws/x"], "reserved"),
    (["why", "x"], "must start with '/'"),
    (["status", "-b", "localhost"], "tcp://127.0.0.1:5600"),
    (["-b", "http://localhost:1", "status"], "is not an endpoint"),
    (["-b", "tcp://127.0.0.1:99999", "status"], "--balancer: 'tcp://127.0.0.1:99999' has an invalid port"),
    (["-b", "tcp://127.0.0.1:0", "status"], "expected 1 to 65535"),
    (["-b", "tcp://::1:5600", "status"], "without brackets; write tcp://[::1]:5600"),
    (["--json", "get", "/a"], "see `dws get --help`"),
    (["--timeout", "3", "completion", "bash"], "see `dws completion --help`"),
    (["status", "--timeout", "soon"], "soon"),
    (["status", "--timeout", "-1"], "-1"),
    (["completion", "tcsh"], "tcsh"),
    (["serve", "balancer"], "--data"),
    (["serve", "webserver", "--data", "x"], "--name"),
    (["serve", "balancer", "--data", "x", "--set", "copiess=3"], "did you mean copies?"),
    (["serve", "balancer", "--data", "x", "--set", "copies"], "KEY=VALUE"),
    (["serve", "balancer", "--data", "x", "--set", "beat_s=5"], "suspect_s >= 2 * beat_s"),
    (["serve", "balancer", "--data", "x", "--policy", "best"], "least-load"),
    (["serve", "balancer", "--data", "x", "--port", "70000"], "70000"),
    (["serve", "balancer", "--data", "x", "--quota", "10 parsecs"], "10 parsecs"),
    (["serve", "webserver", "--name", "w", "--data", "x", "--bind", "0.0.0.0"], "--advertise"),
    (["serve", "webserver", "--name", "w", "--data", "x", "--advertise", "0.0.0.0"], "announce"),
    (["serve", "balancer", "--data", "x", "--advertise", "0.0.0.0"], "--advertise"),
    (["serve", "webserver", "--name", "w", "--data", "y", "-b", "tcp://h:99999"], "expected 1 to 65535"),
    (["serve", "webserver", "--name", "w", "--data", "y", "--port", "abc"], "'abc' is not a port"),
    (["serve", "http", '{"http": {"port": "abc"}}'], "`$.http.port`"),
    (["serve", "webserver", "--name", "w", "--data", "y", "--jobs-port", "abc"], "'abc' is not a port"),
    (["serve", "webserver", "--name", "w", "--data", "y", "--bind", "[::1]:5600"], "must not include a port"),
    (["serve", "balancer", "--data", "y", "--bind", "192.0.2.1:5600"], "must not include a port"),
    (["serve", "gateway", "-b", "tcp://h:99999"], "expected 1 to 65535"),
    (["serve", "gateway", "--port", "abc"], "'abc' is not a port"),
]


@pytest.mark.parametrize("line", [
    "cluster run --data d --port 0 --host 0.0.0.0 --advertise 127.0.0.1",
    "cluster run --data d --port 0 --dashboard 192.0.2.1:8080",
    "serve balancer --data d --bind 192.0.2.1", "serve webserver --name w --data d --bind 192.0.2.1",
    "serve gateway --bind 192.0.2.1", "serve gateway --dashboard 192.0.2.1:8080", "serve s3 --bind 192.0.2.1",
    "serve app shop:app --at /shop --bind 192.0.2.1",
])  # fmt: skip
def test_node_without_keys_refuses_to_listen_on_the_network(run: Run, line: str) -> None:
    result = run(*line.split())
    assert result.exit_code == 8 and "pass --no-keys" in result.stderr
    assert not Path("d").exists()


@pytest.mark.parametrize(
    ("arguments", "says"), USAGE_ERRORS, ids=[" ".join(arguments) for arguments, _ in USAGE_ERRORS]
)
def test_usage_error_exits_2_and_uploads_nothing(
    run: Run, client: FakeClient, arguments: list[str], says: str
) -> None:
    Path("x").write_text("x")
    result = run(*arguments)
    assert result.exit_code == 2, result.output
    assert says in result.stderr
    assert result.stdout == ""
    assert not client.puts


def test_usage_error_message_points_to_the_help_option() -> None:
    error = click.UsageError("no such option: --x", click.Context(program, info_name="dws"))
    assert exits.line_of(error) == "no such option: --x; see `dws --help`"


def test_put_rejects_the_root_directory_as_a_second_source(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dws.cli.files.uploads.scan", lambda *_, **__: pytest.fail("it looks for files"))
    result = run("put", "site", "/")
    assert result.exit_code == 2
    assert "--to /" in result.stderr


def test_silent_balancers_from_a_file_suggest_host_ls() -> None:
    line = exits.line_of(errors.Unreachable("no answer", address="file:///data/balancers"))
    assert "dws host ls" in line and "DWS_BALANCER" not in line


def test_hint_does_not_depend_on_the_name_of_a_missing_page() -> None:
    assert "dws ls" in exits.line_of(errors.NotFound("no such file: /AWS_ENDPOINT_URL"))


def test_missing_argument_lists_its_choices_on_one_line(run: Run) -> None:
    assert "Choose from: bash, zsh, fish;" in run("completion").stderr
