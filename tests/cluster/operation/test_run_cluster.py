"""A cluster of real processes: run_cluster.py from its flags to its last process, and its Supervisor.

Nothing here waits for a time: a test waits for a line, a file, an exit or a state, with a bound.
"""

import errno
import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import threading
import urllib.request
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import psutil
import pytest
from click.testing import Result

import dws
import run_cluster
from dws.errors import ConfigError, DwsError, Refused, TimedOut
from dws.protocol.config import Config
from dws.runtime.processes import LOG_MAX_BYTES, Backoff, NodeProcess
from dws.settings.resolution import Settings
from dws.supervisor import supervisor
from dws.supervisor.options import ClusterOptions, check, config_flags, fault_of_port, webservers_in
from dws.supervisor.supervisor import Supervisor
from tests.cluster.actions import kill_supervised, write_tree
from tests.support.launcher.commands import run_dws
from tests.support.launcher.launch import launch
from tests.support.ports import free_ports
from tests.support.waiting import WITHIN_S, until

ROOT = Path(__file__).resolve().parents[3]


def eventually(what: Callable[[], Any]) -> Any:
    """The first true value of `what`."""
    return until(what, "what the test is about", WITHIN_S)


def is_gone(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


class Run:
    """run_cluster.py as a process, with its output in a file. No HTTP unless the flags say --http-port."""

    def __init__(self, data: Path, *flags: str, wait: bool = True) -> None:
        self.data = data
        if "--http-port" not in flags:
            flags = ("--no-http", *flags)
        self._out = data.parent / f"{data.name}.out"
        with self._out.open("w") as out:
            self.process = subprocess.Popen(
                [sys.executable, "run_cluster.py", "--data", str(data), "--port", "0", *flags],
                cwd=ROOT, stdout=out, stderr=out, env=os.environ | {"DWS_CONFIG": ""}, start_new_session=True,
            )  # fmt: skip
        if wait:
            eventually(lambda: "up: try" in self.output or self.process.poll() is not None)
            assert self.process.poll() is None, self.output

    @property
    def output(self) -> str:
        return self._out.read_text("utf-8")

    @property
    def description(self) -> dict[str, Any]:
        described: dict[str, Any] = json.loads((self.data / "cluster.json").read_text("utf-8"))
        return described

    @property
    def endpoint(self) -> str:
        endpoint: str = self.description["balancers"][0]
        return endpoint

    @property
    def pids(self) -> list[int]:
        return [node["pid"] for node in self.description["nodes"]]

    def wait(self) -> int:
        return self.process.wait(WITHIN_S)

    def stop(self, number: int = signal.SIGTERM) -> int:
        self.process.send_signal(number)
        return self.wait()

    def __enter__(self) -> "Run":
        return self

    def __exit__(self, *_: object) -> None:
        if self.process.poll() is None:
            self.stop()


def command(balancer: str, *arguments: str, code: int = 0, stdin: bytes = b"") -> Result:
    return command_with({"DWS_BALANCER": balancer}, *arguments, code=code, stdin=stdin)


def command_with(variables: Mapping, *arguments: str, code: int = 0, stdin: bytes = b"") -> Result:
    done = run_dws(*arguments, env=variables, input=stdin, check=False)
    assert done.exit_code == code, done.stderr
    return done


def site(root: Path) -> dict[str, bytes]:
    """A tree with what trees have: depth, an empty file, one of several chunks, names that need care."""
    files = {
        "index.html": b"<h1>hello</h1>",
        "deep/er/still/page": b"\x00\xff" * 1000,
        "empty": b"",
        ".hidden": b"h",
        "sp ace & ünï?%41#.txt": b"name",
        "large.bin": os.urandom(3 * (1 << 20) + 17),
    }
    files |= {f"many/{number}": str(number).encode() * number for number in range(300)}
    write_tree(root, files)
    return files


def read_tree(root: Path) -> dict[str, bytes]:
    return {
        path.relative_to(root).as_posix(): path.read_bytes() for path in root.rglob("*") if path.is_file()
    }


# run_cluster.py


@pytest.mark.slow
def test_cluster_with_keys_prints_a_working_command_and_keeps_requiring_keys(tmp_path: Path) -> None:
    data = tmp_path / "data"
    with Run(data, "--webservers", "1", "--copies", "1", "--keys") as run:
        [said] = re.findall(r"try `dws (.*)`", run.output)
        command(run.endpoint, *shlex.split(said))
        assert run.description["keys"] == str(data / "keys")
        command(run.endpoint, "status", code=6)
    with Run(data, "--webservers", "1", "--copies", "1") as run:
        command(run.endpoint, "status", code=6)


@pytest.mark.slow
def test_uploaded_directory_downloads_unchanged_after_a_cluster_restart(tmp_path: Path) -> None:
    """Up with a site, every command, down without a trace but the data, up again, the same pages."""
    files = site(tmp_path / "site")
    (tmp_path / "first").mkdir()
    page = tmp_path / "first/page"
    page.write_text("first")
    flags = ("--site", str(tmp_path / "first"))
    with Run(tmp_path / "data", "--webservers", "2", *flags) as cluster:
        described = cluster.description
        assert described["schema"] == 1
        assert [(node["name"], node["role"]) for node in described["nodes"]] == [
            ("balancer", "balancer"), ("web-1", "webserver"), ("web-2", "webserver"),
        ]  # fmt: skip
        assert all(node["endpoint"] in cluster.output for node in described["nodes"])
        assert "1 files" in cluster.output
        assert command(cluster.endpoint, "get", "/page", "-o", "-").stdout_bytes == b"first"
        command(cluster.endpoint, "rm", "/page")
        try_commands(partial(command, cluster.endpoint), tmp_path, files)
        command(cluster.endpoint, "put", "-", "--to", "/page", stdin=b"changed since")
        pids = cluster.pids
        assert cluster.stop(signal.SIGTERM) == 0
        assert all(map(is_gone, pids))
    assert not (tmp_path / "data/cluster.json").exists()
    assert not list((tmp_path / "data").rglob("node.json"))

    page.write_text("second")
    with Run(tmp_path / "data", "--webservers", "3", *flags) as again:
        assert "was uploaded at an earlier start" in again.output
        command(again.endpoint, "get", "-r", "/", "-o", str(tmp_path / "again"))
        assert read_tree(tmp_path / "again") == files | {"now.txt": b"from a pipe", "page": b"changed since"}
        assert again.stop(signal.SIGINT) == 0
    assert (tmp_path / "data/logs/web-1.log.1").exists()

    code, output = refused(tmp_path / "data", "--webservers", "2")
    assert code == 1
    assert "may exist only on web-3. Start 3 web servers" in output


@pytest.mark.slow
def test_file_commands_work_through_the_tunnel(tmp_path: Path) -> None:
    with launch(tmp_path / "data", disks=2, copies=2) as cluster:
        try_commands(partial(command_with, cluster.laptop_environment), tmp_path, site(tmp_path / "site"))


def try_commands(run: Callable[..., Result], tmp_path: Path, files: dict[str, bytes]) -> None:
    stored = json.loads(run("put", str(tmp_path / "site"), "--to", "/", "--include-hidden", "--json").stdout)
    assert (stored["pages"], stored["copies"]) == (len(files), 2)
    run("get", "-r", "/", "-o", str(tmp_path / "back"))
    assert read_tree(tmp_path / "back") == files
    pages = json.loads(run("stat", "-r", "/", "--json").stdout)
    assert {page["name"] for page in pages} == {f"/{name}" for name in files}
    assert all(page["copies"] == len({holder["name"] for holder in page["holders"]}) == 2 for page in pages)
    run("put", "-", "--to", "/now.txt", stdin=b"from a pipe")
    assert run("get", "/now.txt", "-o", "-").stdout_bytes == b"from a pipe"
    version = json.loads(run("stat", "--json", "/now.txt").stdout)[0]["version"]
    run("put", "-", "--to", "/now.txt", "--if-absent", stdin=b"other", code=5)
    run("put", "-", "--to", "/now.txt", "--if-version", "1.999", stdin=b"other", code=5)
    run("put", "-", "--to", "/now.txt", "--if-version", version, stdin=b"from a pipe")
    assert run("ls", "/many/7").stdout_bytes == b"/many/7\n"
    why = json.loads(run("why", "--json", "/index.html").stdout)
    assert why["chosen"] in {choice["server"] for choice in why["choices"] if choice["holds"]}
    told = json.loads(run("status", "--json").stdout)
    assert told["files"] == len(files) + 1
    assert {server["state"] for server in told["servers"]} == {"alive"}
    run("put", "-", "--to", "/short", stdin=b"short lived")
    run("rm", "/short")
    run("rm", "/short", code=3)
    run("get", "/short", "-o", "-", code=3)


@pytest.mark.slow
def test_a_killed_supervisor_leaves_no_orphan_and_no_lock(tmp_path: Path) -> None:
    one = ("--webservers", "1", "--copies", "1")
    with Run(tmp_path / "data", *one) as cluster:
        pids = cluster.pids
        # One that hangs would not hear a polite request.
        os.kill(pids[1], signal.SIGSTOP)
        cluster.process.kill()
        cluster.wait()
        eventually(lambda: all(map(is_gone, pids)))
    with Run(tmp_path / "data", *one) as again:
        assert set(again.pids).isdisjoint(pids)


def test_ctrl_c_during_startup_stops_all_nodes_and_exits_with_130(tmp_path: Path) -> None:
    """SIGINT goes to the whole foreground group of a terminal; the nodes are not in it."""
    with Run(tmp_path / "data", wait=False) as cluster:
        eventually((tmp_path / "data/logs/balancer.log").exists)
        # A child is in its parent's group for the moment between fork and setsid.
        supervisor = psutil.Process(cluster.process.pid)
        eventually(lambda: all(os.getpgid(child.pid) != supervisor.pid for child in supervisor.children()))
        children = supervisor.children()
        os.killpg(cluster.process.pid, signal.SIGINT)
        assert cluster.wait() == 130
        assert "stopped before the cluster was up" in cluster.output
        assert all(is_gone(child.pid) for child in children)


def refused(data: Path, *flags: str) -> tuple[int, str]:
    with Run(data, *flags, wait=False) as cluster:
        code = cluster.wait()
        assert "Traceback" not in cluster.output
        return code, cluster.output


def test_startup_error_names_the_port_that_is_in_use(tmp_path: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        if port + 2 > 65_535:
            pytest.skip("the last ports")
        code, output = refused(tmp_path / "data", "--port", str(port))
        http_code, http_output = refused(tmp_path / "http", "--http-port", str(port))
    assert code == http_code == 1
    assert f"port {port} on 127.0.0.1: address already in use" in output
    assert "another --port" in output
    assert http_output == (
        f"run_cluster.py: error: port {port} on 127.0.0.1: address already in use. The gateway needs it:"
        " stop the program that uses it, or choose another"
        " --http-port (0 picks a free one; --no-http starts no gateway)\n"
    )
    assert not (tmp_path / "http").exists() and not (tmp_path / "data").exists(), "nothing was left"


@pytest.mark.parametrize(
    ("flags", "says"),
    [
        ("--webservers 0", "must be 1 to 1000"),
        ("--webservers 1", "2 copies of each file need as many web servers"),
        ("--copies 0", "1 <= copies <= 16"),
        ("--policy best", "least-load"),
        ("--period nothing", "nothing"),
        ("--port 65535", "port 65535"),
        ("--http-port 65536", "'--http-port': '65536' is not a port"),
        ("--host 0.0.0.0", "--advertise"),
        ("--host 192.0.2.77 --port 0", "192.0.2.77: cannot assign requested address; --host must"),
        ("--host no.such.host.invalid", "no.such.host.invalid"),
        ("--site /nowhere/at/all", "/nowhere/at/all"),
        ("--restart sometimes", "always"),
        ("--set beat=1", "did you mean beat_s?"),
        ("--frobnicate", "--frobnicate"),
    ],
)
def test_invalid_flags_exit_with_2_and_start_nothing(
    tmp_path: Path, flags: str, says: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    data = tmp_path / "data"
    monkeypatch.setenv("DWS_CONFIG", "")
    # None of the usual ports, which somebody may use here.
    http = [] if "--http-port" in flags else ["--no-http"]
    arguments = ["--data", str(data), "--port", "0", *http, *flags.split()]
    monkeypatch.setattr(sys, "argv", ["run_cluster.py", *arguments])
    # Its handlers are for a process of its own.
    monkeypatch.setattr(signal, "signal", lambda number, handler: None)
    with pytest.raises(SystemExit) as ended:
        run_cluster.main()
    assert ended.value.code == 2
    output = capsys.readouterr().err
    assert says in output
    assert "Traceback" not in output
    assert not data.exists()


# The supervisor as a library


def options(tmp_path: Path, **changes: Any) -> ClusterOptions:
    wanted = {"data": tmp_path / "data", "webservers": 2, "port": 0}
    return ClusterOptions(**(wanted | changes))


class Lines:
    """What a supervisor says, to be waited for."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self._changed = threading.Condition()

    def __call__(self, line: str) -> None:
        with self._changed:
            self.lines.append(line)
            self._changed.notify_all()

    def wait_for(self, text: str) -> str:
        with self._changed:
            assert self._changed.wait_for(lambda: any(text in line for line in self.lines), WITHIN_S), (
                self.lines
            )
            return next(line for line in self.lines if text in line)


@pytest.mark.slow
def test_a_killed_node_is_started_again(tmp_path: Path) -> None:
    """Also after a second supervisor was refused, which harms nothing."""
    lines = Lines()
    with Supervisor(options(tmp_path), say=lines) as cluster, dws.connect(cluster.endpoint) as client:
        before = cluster.nodes
        with pytest.raises(Refused, match=r"a cluster is already running in "):
            Supervisor(cluster.options).start()
        assert cluster.nodes == before
        assert (cluster.options.data / "cluster.json").exists()
        with pytest.raises(ConfigError, match=r"web-9.*balancer, web-1, web-2"):
            cluster.node("web-9")
        assert (tmp_path / "data/logs/web-1.log").is_file()

        for name in ("web-1", "balancer", "web-2"):
            client.put({f"/before-{name}": b"x"})
            pid = kill_supervised(cluster, name)
            cluster.wait_until_alive(WITHIN_S)
            assert client.get(f"/before-{name}") == b"x"
            client.put({f"/after-{name}": b"x"})
            lines.wait_for(f"{name} (pid {pid}) was killed by SIGKILL; restarting it")
            lines.wait_for(f"{name} is back")
            assert cluster.node(name).pid != pid
            described = json.loads((tmp_path / "data/cluster.json").read_text("utf-8"))
            assert described["balancers"] == [cluster.endpoint]
            assert described["nodes"] == [msgspec.structs.asdict(node) for node in cluster.nodes]


@pytest.mark.slow
def test_a_lost_catalog_is_refused_until_it_is_rebuilt(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Supervisor(options(tmp_path)) as cluster, dws.connect(cluster.endpoint) as client:
        client.put({"/page": b"still here"})
    shutil.rmtree(tmp_path / "data/balancer")
    wait = Supervisor.wait_until_alive

    def wait_until_refused(refused: Supervisor, timeout_s: float, *, starting: bool = False) -> None:
        eventually(lambda: "--rebuild" in (tmp_path / "data/logs/web-1.log").read_text("utf-8"))

        def names_servers() -> TimedOut | None:
            with pytest.raises(TimedOut) as told:
                wait(refused, 0.5, starting=starting)
            # A busy machine's balancer may not answer in so short a time.
            return None if "balancer (not responding)" in str(told.value) else told.value

        raise eventually(names_servers)

    with monkeypatch.context() as patched:
        patched.setattr(Supervisor, "wait_until_alive", wait_until_refused)
        with pytest.raises(TimedOut, match=r"not in sync .*web-1(.|\n)*\.log: .*--rebuild"):
            Supervisor(options(tmp_path)).start()
    quick = Config(rebuild_quiet_s=0.5)
    with Supervisor(options(tmp_path, rebuild=True, config=quick)) as cluster:
        kill_supervised(cluster, "balancer")
        cluster.wait_until_alive(WITHIN_S)
        with dws.connect(cluster.endpoint) as client:
            assert client.get("/page") == b"still here"
            assert client.status().epoch >> 20 == 1, "rebuilt once, not at the restart as well"


@pytest.mark.slow
def test_supervisor_without_restarts_leaves_a_node_dead_and_stops_cleanly(tmp_path: Path) -> None:
    lines = Lines()
    with Supervisor(options(tmp_path, restart=False), say=lines) as cluster:
        kill_supervised(cluster, "web-1")
        assert "not restarting it" in lines.wait_for("web-1")
        eventually(lambda: cluster.node("web-1").pid == 0)
        os.kill(cluster.node("web-2").pid, signal.SIGSTOP)
        assert cluster.stop(), "a node that was stopped is woken to hear that it should end"
    assert not (tmp_path / "data/cluster.json").exists()


@pytest.mark.slow
def test_a_node_that_is_killed_before_it_is_up_is_started_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    start, killed = NodeProcess.start, set[str]()

    def start_and_kill(node: NodeProcess) -> None:
        start(node)
        if node.name not in killed:
            killed.add(node.name)
            node.signal(signal.SIGKILL)

    lines = Lines()
    monkeypatch.setattr(NodeProcess, "start", start_and_kill)
    with Supervisor(options(tmp_path), say=lines) as cluster, dws.connect(cluster.endpoint) as client:
        client.put({"/page": b"x"})
        assert killed == {"balancer", "web-1", "web-2"}
        assert sum("was killed by SIGKILL; restarting it" in line for line in lines.lines) == 3
        described = json.loads((tmp_path / "data/cluster.json").read_text("utf-8"))
        assert described["nodes"] == [msgspec.structs.asdict(node) for node in cluster.nodes]
    killed.clear()
    with pytest.raises(DwsError, match="balancer did not start: was killed by SIGKILL"):
        Supervisor(options(tmp_path, restart=False)).start()


@pytest.mark.parametrize("left", [b"", b"\0\0\0\0", b'["/srv/si', b"{}"])
def test_damaged_sites_file_skips_the_site_upload_with_a_warning(tmp_path: Path, left: bytes) -> None:
    """As a power loss leaves it. Pages may have changed since the upload: it is not repeated."""
    (tmp_path / "sites.json").write_bytes(left)
    lines = Lines()
    cluster = Supervisor(options(tmp_path, data=tmp_path), say=lines)
    cluster._upload_site(tmp_path / "site")
    [line] = lines.lines
    assert f"{tmp_path / 'site'} was not uploaded: {tmp_path / 'sites.json'}" in line
    assert "damaged" in line and "dws put" in line and "delete that file" in line


def test_stale_node_file_with_a_reused_pid_is_ignored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In a container that was killed, the next start of the cluster gives out the same pids."""
    node = NodeProcess("web-1", "webserver", ["--help"], tmp_path, tmp_path / "log", Backoff())
    told = {"pid": os.getpid(), "endpoint": "tcp://127.0.0.1:1"}
    (tmp_path / "node.json").write_text(json.dumps(told))
    node.start()
    node.reap()
    monkeypatch.setattr(NodeProcess, "pid", os.getpid())
    assert not node.announced()
    node.wait(0.0)


@pytest.mark.slow
def test_a_full_disk_does_not_keep_nodes_from_being_started_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(path: Path, text: str, **options: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device", str(path))

    lines = Lines()
    with Supervisor(options(tmp_path, webservers=1, config=Config(copies=1)), say=lines) as cluster:
        monkeypatch.setattr(supervisor, "write_atomic", fail)
        for _ in range(2):
            pid = kill_supervised(cluster, "web-1")
            eventually(lambda pid=pid: cluster.node("web-1").pid not in (0, pid))
        monkeypatch.undo()
        assert any("cannot update cluster.json" in line and "No space left" in line for line in lines.lines)


def test_startup_error_includes_the_failed_nodes_last_log_lines(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "data/balancer").write_text("this is no directory")
    with pytest.raises(DwsError, match="balancer did not start: exited with status 1") as raised:
        Supervisor(options(tmp_path)).start()
    assert "logs/balancer.log" in str(raised.value)
    assert "dws: error: " in str(raised.value)


@pytest.mark.slow
def test_gateway_serves_the_printed_url_before_and_after_a_restart(tmp_path: Path) -> None:
    """The site's URL is printed and answers; the gateway, killed, comes back at it."""
    (tmp_path / "site").mkdir()
    (tmp_path / "site/index.html").write_text("<h1>hello</h1>")
    (tmp_path / "site/.env").write_text("A=1")
    flags = ("--http-port", "0", "--webservers", "1", "--copies", "1", "--site", str(tmp_path / "site"))
    with Run(tmp_path / "data", *flags) as cluster:
        [url] = cluster.description["gateways"]
        assert f"site       {url}/\ndashboard  {url}/_dws/\n" in cluster.output
        assert "left out hidden files: /.env" in cluster.output
        assert read(f"{url}/") == b"<h1>hello</h1>"
        assert b"<title>" in read(f"{url}/_dws/")
        nodes = {node["name"]: node for node in cluster.description["nodes"]}
        assert nodes["gateway"]["role"] == "gateway"
        assert nodes["gateway"]["endpoint"] == url
        children = psutil.Process(cluster.process.pid).children(recursive=True)
        os.kill(nodes["gateway"]["pid"], signal.SIGKILL)
        eventually(lambda: "gateway is back" in cluster.output)
        assert read(f"{url}/index.html") == b"<h1>hello</h1>"
        assert cluster.stop() == 0
        assert all(is_gone(child.pid) for child in children)


@pytest.mark.slow
def test_web_servers_can_have_fixed_ports(tmp_path: Path) -> None:
    first = free_ports(6)[0]
    flags = ("--webservers", "2", "--http-port", "0", "--webserver-port", str(first))
    with Run(tmp_path / "data", *flags) as run:
        nodes = {node["name"]: node for node in run.description["nodes"]}
        for name, port in (("web-1", first), ("web-2", first + 3)):
            assert nodes[name]["endpoint"] == f"tcp://127.0.0.1:{port}"
            assert fault_of_port("127.0.0.1", port + 1) == "address already in use"
            assert read(f"http://127.0.0.1:{port + 2}/_dws/livez")
        code, output = refused(tmp_path / "other", "--webserver-port", str(first + 5))
        assert code == 1 and "choose another --webserver-port" in output
        assert run.stop() == 0


def read(url: str) -> bytes:
    with urllib.request.urlopen(url, timeout=WITHIN_S) as response:
        body: bytes = response.read()
        return body


# Without processes


def test_restart_backoff_doubles_and_resets_after_a_stable_run() -> None:
    backoff = Backoff(3.0, 60.0)
    assert [backoff.after(up_s=1.0) for _ in range(8)] == [0, 3, 6, 12, 24, 48, 60, 60]
    assert backoff.after(up_s=11.0) == 0, "a crash now and then is a first one each time"
    assert backoff.after(up_s=1.0) == 3


@pytest.mark.parametrize(
    "config", [Config(), Config(probe_s=0.25, probe_fractions=(0.5,), policy="random", quota_bytes=1 << 33)]
)
def test_nodes_get_exactly_the_supervisors_config(config: Config) -> None:
    pairs = tuple(flag for flag in config_flags(config) if flag != "--set")
    assert Settings({}, {}).config({}, pairs) == config


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        ({"webservers": 1001}, "1 to 1000"),
        ({"config": Config(copies=3)}, "3 copies"),
        ({"port": 65_534}, "port 65534"),
        ({"http_port": 65_536}, "HTTP port 65536"),
        ({"webserver_port": 65_531}, "ports 65531 to 65536, but ports range"),
        ({"webserver_port": 5597, "port": 5600}, "5597 to 5602, but --port also uses port 5600"),
        ({"webserver_port": 8075, "http_port": 8080}, "--http-port also uses port 8080"),
        ({"advertise": "0.0.0.0"}, "cannot announce 0.0.0.0"),
        ({"host": "[::]"}, "cannot announce"),
        ({"host": "[::1]:5600"}, "must not include a port"),
    ],
)
def test_invalid_cluster_options_raise_config_error(
    tmp_path: Path, changes: dict[str, Any], says: str
) -> None:
    with pytest.raises(ConfigError, match=says):
        check(options(tmp_path, **changes))


def test_webservers_in_lists_only_server_directories_in_numeric_order(tmp_path: Path) -> None:
    for name in ("web-10", "web-2", "web-02", "web-x", "balancer", "web-0"):
        (tmp_path / name).mkdir()
    (tmp_path / "web-3").write_text("no directory")
    assert webservers_in(tmp_path) == ["web-2", "web-10"]
    assert webservers_in(tmp_path / "gone") == []


def test_logs_are_kept_within_bounds(tmp_path: Path) -> None:
    log = tmp_path / "web-1.log"
    node = NodeProcess("web-1", "webserver", [], tmp_path, log, Backoff())
    for number in range(6):
        log.write_text(str(number))
        node.rotate_log()
    assert sorted(path.name for path in tmp_path.iterdir()) == ["web-1.log.1", "web-1.log.2", "web-1.log.3"]
    assert (tmp_path / "web-1.log.1").read_text() == "5"
    with log.open("ab") as writer:
        writer.write(b"x" * (LOG_MAX_BYTES + 1))
        writer.flush()
        node.cut_log()
        assert log.stat().st_size == 0
        writer.write(b"goes on")
    assert log.read_bytes() == b"goes on"
