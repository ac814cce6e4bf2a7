"""The servers that are compared with, and the program that asks them all.

What lives here: nginx and SeaweedFS as child processes on free loopback ports with
data of their own, and one run of wrk. What must not: our own cluster, and what is
compared with what (stages, table).
"""

import json
import os
import re
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Mapping, Sequence
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

from msgspec import Struct

from patterns.zeromq import interrupts

_START_S: Final = 30.0
_STOP_S: Final = 10.0
_BENCHMARK_S: Final = 900.0
_LOOK_EVERY_S: Final = 0.1

# The distribution's defaults but for the access log, and one worker: the machine is shared with wrk.
_NGINX_CONF: Final = """\
{user}worker_processes 1;
daemon off;
pid nginx.pid;
error_log error.log;
events {{ worker_connections 768; }}
http {{
    sendfile on;
    tcp_nopush on;
    types_hash_max_size 2048;
    default_type application/octet-stream;
    access_log off;
    gzip on;
    client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi;
    uwsgi_temp_path uwsgi; scgi_temp_path scgi;
    {http_config}
    server {{ listen 127.0.0.1:{port}; root {root}; {passes_on} {https} }}
}}
"""

# Within the server above.
_PASSES_ON: Final = """\
location / {{
        proxy_pass http://127.0.0.1:{port}; proxy_http_version 1.1; proxy_set_header Connection "";
    }}"""

_HTTPS: Final = """\
listen 127.0.0.1:{port} ssl; ssl_protocols TLSv1.2 TLSv1.3;
        ssl_certificate {pem}; ssl_certificate_key {pem};"""

# Requests are formatted before the run, so that every server is asked by the same little code.
_WRK_SCRIPT: Final = """\
local requests, count, at, pause_ms = {}, 0, 0, 0
function init(args)
  pause_ms = tonumber(args[2])
  -- Even a delay of 0 costs wrk a timer and two system calls a request.
  if pause_ms == 0 then delay = nil end
  for path in io.lines(args[1]) do
    count = count + 1
    requests[count] = wrk.format("GET", path)
  end
end
function delay()
  -- Mean of a Poisson process of each connection.
  return math.floor(0.5 - pause_ms * math.log(1 - math.random()))
end
function request()
  at = at % count + 1
  return requests[at]
end
"""

# A new file each time, and no two alike.
_WRK_PUT_SCRIPT: Final = """\
local prefix, noise, count = "", "", 0
function init(args)
  prefix, noise = args[1], string.rep("x", tonumber(args[2]) - 16)
end
function request()
  count = count + 1
  return wrk.format("PUT", prefix .. count, nil, string.format("%016d", count) .. noise)
end
"""

# Heads that were made elsewhere, one a line. No two bodies are alike, and a server gains nothing by
# compressing them.
_WRK_SEND_SCRIPT: Final = """\
local heads, noise, count = {}, "", 0
function init(args)
  for line in io.lines(args[1]) do heads[#heads + 1] = line:gsub("\\t", "\\r\\n") .. "\\r\\n\\r\\n" end
  for _ = 17, tonumber(args[2]) do noise = noise .. string.char(math.random(0, 255)) end
end
function request()
  count = count + 1
  local head = heads[count % #heads + 1]
  return noise == "" and head or head .. noise .. string.format("%016d", count)
end
"""

_WRK_RESULT: Final = """\
function done(summary, latency)
  local errors = summary.errors
  io.write(string.format(
    '\\nRESULT {"requests":%d,"bytes":%d,"duration_us":%d,"status":%d,"failed":%d,' ..
    '"p50_us":%d,"p99_us":%d}\\n',
    summary.requests, summary.bytes, summary.duration, errors.status,
    errors.connect + errors.read + errors.write + errors.timeout,
    latency:percentile(50), latency:percentile(99)))
end
"""


class Missing(Exception):
    """A program that the comparison needs is not here, or did not start."""


class Asked(Struct):
    """One run of wrk. status: answers of 400 and above; failed: connections that broke or timed out."""

    requests: int
    bytes: int
    duration_us: int
    status: int
    failed: int
    p50_us: int
    p99_us: int

    @property
    def requests_per_s(self) -> float:
        return self.requests * 1e6 / self.duration_us

    @property
    def bytes_per_s(self) -> float:
        return self.bytes * 1e6 / self.duration_us


class Wrk:
    """wrk with one thread, asking for the paths of a list in turn."""

    def __init__(self, directory: Path) -> None:
        self._program = find("wrk", "Debian package wrk")
        self._directory = directory
        self._script, self._put_script = directory / "ask.lua", directory / "put.lua"
        self._script.write_text(_WRK_SCRIPT + _WRK_RESULT, "utf-8")
        self._put_script.write_text(_WRK_PUT_SCRIPT + _WRK_RESULT, "utf-8")

    def paths(self, name: str, paths: Sequence[str]) -> Path:
        """A file of paths for `ask`."""
        file = self._directory / f"{name}.txt"
        file.write_text("".join(f"{path}\n" for path in paths), "utf-8")
        return file

    def ask(self, url: str, paths: Path, seconds: float, connections: int, pause_s: float = 0.0) -> Asked:
        """pause_s: on average, between an answer and the next request on its connection."""
        return self._run(url, seconds, connections, self._script, str(paths), str(1000 * pause_s))

    def put(self, url: str, prefix: str, size_bytes: int, seconds: float, connections: int) -> Asked:
        """Files of at least 16 bytes, named by the prefix and a number."""
        return self._run(url, seconds, connections, self._put_script, prefix, str(size_bytes))

    def send(
        self, url: str, heads: Sequence[Sequence[str]], size_bytes: int, seconds: float, connections: int
    ) -> Asked:
        """These requests in turn, each given by its lines, with a body of no or more than 16 bytes."""
        file = self.paths("heads", ["\t".join(lines) for lines in heads])
        return self.run_script(url, _WRK_SEND_SCRIPT, seconds, connections, str(file), str(size_bytes))

    def run_script(self, url: str, source: str, seconds: float, connections: int, *arguments: str) -> Asked:
        """Run wrk with a Lua script that builds the requests."""
        script = self._directory / "send.lua"
        script.write_text(source + _WRK_RESULT, "utf-8")
        return self._run(url, seconds, connections, script, *arguments)

    def _run(self, url: str, seconds: float, connections: int, script: Path, *arguments: str) -> Asked:
        command = [
            *(self._program, "-t1", f"-c{connections}", f"-d{max(1, round(seconds))}s", "--timeout", "10s"),
            *("-s", str(script), url, "--", *arguments),
        ]
        done = _run_to_its_end(command, seconds + 60)
        for line in done.stdout.splitlines():
            if line.startswith("RESULT "):
                told: dict[str, Any] = json.loads(line.removeprefix("RESULT "))
                return Asked(**told)
        raise Missing(f"wrk gave no result for {url}: {(done.stderr or done.stdout).strip()[-300:]}")


class Child:
    """One peer's processes, started and closed by a `with`."""

    def __init__(self) -> None:
        self._processes: list[subprocess.Popen[bytes]] = []

    def __enter__(self) -> Self:
        try:
            self._start()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def _start(self) -> None:
        raise NotImplementedError

    def close(self) -> None:
        for process in self._processes:
            process.send_signal(signal.SIGTERM)
        for process in self._processes:
            try:
                process.wait(_STOP_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        self._processes = []

    def _run(
        self, command: Sequence[str], log: Path, cwd: Path, environment: Mapping[str, str] | None = None
    ) -> None:
        """Started in a session of its own: Ctrl-C reaches us alone, and we close it."""
        with log.open("ab") as output:
            self._processes.append(
                subprocess.Popen(
                    command,
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                    cwd=cwd,
                    env=environment,
                    start_new_session=True,
                )
            )

    def _await(self, ready: Callable[[], bool], log: Path, extra_s: float = 0.0) -> None:
        until = time.monotonic() + _START_S + extra_s
        while not ready():
            if any(process.poll() is not None for process in self._processes) or time.monotonic() > until:
                last = log.read_text("utf-8", "replace").strip()[-300:]
                raise Missing(f"{log.stem} did not start: {last}")
            interrupts.sleep(_LOOK_EVERY_S)


class Nginx(Child):
    """nginx on the files below `root`, one worker, no access log, else the distribution's defaults.
    pem: a certificate with its key, for `https_url`.
    http_config, server_config: more directives for the `http` and the `server` block."""

    def __init__(
        self, directory: Path, root: Path, pem: Path | None = None, *, http_config: str = "",
        server_config: str = "",
    ) -> None:  # fmt: skip
        super().__init__()
        self._program = find("nginx", "Debian package nginx-light", Path("/usr/sbin"))
        self.version = _version([self._program, "-v"]).rpartition("/")[2]
        self._directory = directory
        self._root = root
        self._http_config = http_config
        self._passes_on = server_config
        self._pem = pem
        self.url = self.https_url = ""

    def _start(self) -> None:
        port, directory = free_port(), self._directory
        self.url = f"http://127.0.0.1:{port}"
        directory.mkdir(parents=True, exist_ok=True)
        # A worker of root's becomes nobody, who may not read a directory of ours.
        user = "user root;\n" if os.geteuid() == 0 else ""
        conf = directory / "nginx.conf"
        https = ""
        if self._pem is not None:
            https_port = free_port()
            self.https_url = f"https://127.0.0.1:{https_port}"
            https = _HTTPS.format(port=https_port, pem=self._pem)
        text = _NGINX_CONF.format(
            user=user, port=port, root=self._root, passes_on=self._passes_on, https=https,
            http_config=self._http_config,
        )  # fmt: skip
        conf.write_text(text, "utf-8")
        log = directory / "nginx.log"
        places = ["-p", str(directory), "-e", str(directory / "error.log"), "-c", str(conf)]
        self._run([self._program, *places], log, directory)
        self._await(lambda: answers(self.url + "/"), log)

    @property
    def pid(self) -> int:
        return self._processes[0].pid


class GranianBehindNginx(Nginx):
    """An app of this package under Granian with its defaults, reached by nginx, which keeps connections."""

    def __init__(self, directory: Path, app: str) -> None:
        super().__init__(directory, directory)
        self._app = app
        try:
            self.version = f"{version('granian')} and {self.version}"
        except PackageNotFoundError:
            raise Missing("granian (pip install granian)") from None

    def _start(self) -> None:
        port = free_port()
        self._directory.mkdir(parents=True, exist_ok=True)
        self._run(
            [sys.executable, "-m", "granian", "--interface", "wsgi", "--port", str(port), self._app],
            self._directory / "granian.log", Path(__file__).resolve().parents[2],
        )  # fmt: skip
        self._passes_on = _PASSES_ON.format(port=port)
        super()._start()

    @property
    def nodes(self) -> list[tuple[str, int]]:
        granian, nginx = self._processes
        return [("granian", granian.pid), ("nginx", nginx.pid)]


class Benchmarked(Struct):
    """What `weed benchmark` said of one of its two tests."""

    requests: int
    requests_per_s: float
    failed: int


class SeaweedFS(Child):
    """A master and volume servers; `put` stores files on the first and says their paths.

    volumes: volume servers. volumes_each: how many volumes each may have.
    """

    def __init__(self, directory: Path, volumes: int = 1, volumes_each: int = 2) -> None:
        super().__init__()
        self._program = find(
            "weed", "conda-forge package seaweedfs", Path(sys.executable).parent
        )
        self.version = _version([self._program, "version"])
        self._directory = directory
        self._volumes = volumes
        self._volumes_each = volumes_each
        self.master = self.volume = self._endpoint = ""

    def _start(self) -> None:
        directory = self._directory
        master, master_grpc = free_port(), free_port()
        self.master = f"http://127.0.0.1:{master}"
        self._endpoint = f"127.0.0.1:{master}.{master_grpc}"
        place = directory / "master"
        place.mkdir(parents=True, exist_ok=True)
        here = ["-ip=127.0.0.1", "-ip.bind=127.0.0.1"]
        log = directory / "weed.log"
        self._run(
            [self._program, "master", *here, f"-port={master}", f"-port.grpc={master_grpc}",
             f"-mdir={place}", "-peers=none", "-telemetry=false"], log, directory,
        )  # fmt: skip
        self._await(lambda: answers(f"{self.master}/cluster/status"), log)
        self.volume, *_ = [
            self._add_volume_server(number, self._volumes_each) for number in range(self._volumes)
        ]
        replication = "001" if self._volumes > 1 else "000"
        self._await(lambda: "fid" in self._assign(1, f"&replication={replication}"), log)

    @property
    def nodes(self) -> list[tuple[str, int]]:
        """(name, pid) of each process."""
        names = ["master", *(f"volume-{number}" for number in range(1, len(self._processes)))]
        return [(name, process.pid) for name, process in zip(names, self._processes, strict=True)]

    def benchmark(self, what: str, count: int, size_bytes: int, clients: int) -> Benchmarked:
        """`weed benchmark`, so many clients at a time: `write` stores so many files on two servers, `read`
        reads so many at random of those that were written last."""
        command = [
            *(self._program, "benchmark", f"-master={self._endpoint}", f"-c={clients}", f"-n={count}"),
            *(f"-size={size_bytes}", "-replication=001", f"-list={self._directory / 'written.txt'}"),
            "-writeOnly" if what == "write" else "-readOnly",
        ]
        done = _run_to_its_end(command, _BENCHMARK_S)
        found = parse_benchmark(done.stdout)
        if found is None:
            raise Missing(f"weed benchmark gave no result: {(done.stderr or done.stdout).strip()[-300:]}")
        return found

    def _add_volume_server(self, number: int, volumes: int) -> str:
        port, grpc = free_port(), free_port()
        place = self._directory / f"volume-{number + 1}"
        place.mkdir()
        self._run(
            [self._program, "volume", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", f"-port={port}",
             f"-port.grpc={grpc}", f"-dir={place}", f"-max={volumes}", f"-master={self._endpoint}",
             "-preStopSeconds=0"], self._directory / "weed.log", self._directory,
        )  # fmt: skip
        return f"http://127.0.0.1:{port}"

    def put(self, contents: Sequence[bytes]) -> list[str]:
        """Store these files; their paths on the volume server."""
        fid = self._assign(len(contents))["fid"]
        fids = [fid, *(f"{fid}_{number}" for number in range(1, len(contents)))]
        for each, content in zip(fids, contents, strict=True):
            request = urllib.request.Request(f"{self.volume}/{each}", content, method="POST")
            request.add_header("Content-Type", "application/octet-stream")
            with urllib.request.urlopen(request, timeout=10) as reply:
                reply.read()
        self.lookup = f"/dir/lookup?volumeId={fid.partition(',')[0]}"
        return [f"/{each}" for each in fids]

    def _assign(self, count: int, more: str = "") -> dict[str, Any]:
        try:
            url = f"{self.master}/dir/assign?count={count}{more}"
            with urllib.request.urlopen(url, timeout=10) as reply:
                told: dict[str, Any] = json.load(reply)
                return told
        except (OSError, ValueError):
            return {}


class SeaweedS3(SeaweedFS):
    """With a filer that stores two copies, and `weed s3` at `url`, which checks signatures."""

    def __init__(self, directory: Path) -> None:
        # A bucket gets several volumes of its own.
        super().__init__(directory, volumes=2, volumes_each=32)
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
        usage = _run_to_its_end([self._program, "s3", "-h"], _START_S).stderr.split()
        newer = {"-ip": "127.0.0.1", "-port.iceberg": "0", "-port.lance": "0"}
        flags = [f"{flag}={value}" for flag, value in newer.items() if flag in usage]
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

    @property
    def nodes(self) -> list[tuple[str, int]]:
        *below, (_, filer), (_, s3) = super().nodes
        return [*below, ("filer", filer), ("s3", s3)]

    def close(self) -> None:
        """At once, since their data are thrown away."""
        for process in self._processes:
            process.kill()
        super().close()


def parse_benchmark(said: str) -> Benchmarked | None:
    """What `weed benchmark` printed of one test; None if it did not come to its end."""
    found = {
        key: match[1]
        for key in ("Completed requests", "Failed requests", "Requests per second")
        if (match := re.search(rf"^{key}:\s+([\d.]+)", said, re.MULTILINE))
    }
    if len(found) < 3:
        return None
    completed, failed, rate = found.values()
    return Benchmarked(int(completed), float(rate), int(failed))


def find(name: str, package: str, beside: Path | None = None) -> str:
    """The program's path; Missing, with what to install."""
    path = os.environ.get("PATH", os.defpath) + (f"{os.pathsep}{beside}" if beside else "")
    found = shutil.which(name, path=path)
    if found is None:
        raise Missing(f"{name} ({package})")
    return found


def self_signed(directory: Path) -> Path:
    """A file with a new certificate and its key."""
    pem = directory / "localhost.pem"
    command = [
        *(find("openssl", "Debian package openssl"), "req", "-x509", "-nodes", "-subj", "/CN=localhost"),
        *("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-keyout", str(pem), "-out", str(pem)),
    ]
    done = _run_to_its_end(command, _START_S)
    if done.returncode:
        raise Missing(f"openssl failed to create a certificate: {done.stderr.strip()[-300:]}")
    return pem


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
        return port


def answers(url: str, status: int = 0) -> bool:
    """Whether something speaks HTTP there: with this status, or any."""
    try:
        with urllib.request.urlopen(url, timeout=2) as answer:
            return status in (0, answer.status)
    except urllib.error.HTTPError as error:
        error.close()
        return not status
    except OSError:
        return False


def output_of(command: Sequence[str], environment: Mapping[str, str] | None = None) -> str:
    """Run a command and return its standard output. Raises Missing if the command fails."""
    done = _run_to_its_end(command, _BENCHMARK_S, environment)
    if done.returncode:
        raise Missing(f"{Path(command[0]).name} failed: {(done.stderr or done.stdout).strip()[-300:]}")
    return done.stdout


def _run_to_its_end(
    command: Sequence[str], within_s: float, environment: Mapping[str, str] | None = None
) -> "subprocess.CompletedProcess[str]":
    """Missing if it takes longer. Killed if we are interrupted: of a signal's own effect it would tell us."""
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, start_new_session=True,
        env=environment,
    ) as process:  # fmt: skip
        until = time.monotonic() + within_s
        try:
            while True:
                try:
                    out, err = process.communicate(timeout=_LOOK_EVERY_S)
                    return subprocess.CompletedProcess(command, process.returncode, out, err)
                except subprocess.TimeoutExpired:
                    interrupts.check()
                if time.monotonic() > until:
                    raise Missing(f"{Path(command[0]).name} did not finish within {within_s:g} s")
        finally:
            process.kill()


def _version(command: Sequence[str]) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    return (done.stdout or done.stderr).strip().splitlines()[0].removeprefix("version ")
