"""The servers that are compared with.

What lives here: nginx and SeaweedFS as child processes on free loopback ports with
data of their own, and runs of commands. What must not: our own cluster, and what is
compared with what (stages, table).
"""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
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
    server {{ listen 127.0.0.1:{port}; root {root}; {server_config} }}
}}
"""


class Missing(Exception):
    """A program that the comparison needs is not here, or did not start."""


class DriverFailed(Exception):
    """A measurement has no valid result. The message says why."""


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

    def __exit__(self, *_: object) -> None:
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

    def _await(self, ready: Callable[[], bool], log: Path) -> None:
        until = time.monotonic() + _START_S
        while not ready():
            if any(process.poll() is not None for process in self._processes) or time.monotonic() > until:
                last = log.read_text("utf-8", "replace").strip()[-300:]
                raise Missing(f"{log.stem} did not start: {last}")
            interrupts.sleep(_LOOK_EVERY_S)


class Nginx(Child):
    """nginx on the files below `root`, one worker, no access log, else the distribution's defaults.
    http_config, server_config: more directives for the `http` and the `server` block."""

    def __init__(
        self, directory: Path, root: Path, *, http_config: str = "", server_config: str = ""
    ) -> None:
        super().__init__()
        self._program = find("nginx", "Debian package nginx-light", Path("/usr/sbin"))
        self.version = _version([self._program, "-v"]).rpartition("/")[2]
        self._directory = directory
        self._root = root
        self._http_config = http_config
        self._server_config = server_config
        self.url = ""

    def _start(self) -> None:
        port, directory = free_port(), self._directory
        self.url = f"http://127.0.0.1:{port}"
        directory.mkdir(parents=True, exist_ok=True)
        # A worker of root's becomes nobody, who may not read a directory of ours.
        user = "user root;\n" if os.geteuid() == 0 else ""
        conf = directory / "nginx.conf"
        text = _NGINX_CONF.format(
            user=user, port=port, root=self._root, server_config=self._server_config,
            http_config=self._http_config,
        )  # fmt: skip
        conf.write_text(text, "utf-8")
        log = directory / "nginx.log"
        places = ["-p", str(directory), "-e", str(directory / "error.log"), "-c", str(conf)]
        self._run([self._program, *places], log, directory)
        self._await(lambda: answers(self.url + "/"), log)


class Benchmarked(Struct):
    """What `weed benchmark` said of one of its two tests."""

    requests: int
    requests_per_s: float
    failed: int


class SeaweedFS(Child):
    """A master and two volume servers."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self._program = find("weed", "conda-forge package seaweedfs", Path(sys.executable).parent)
        self.version = _version([self._program, "version"])
        self._directory = directory
        self.master = self._endpoint = ""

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
        for number in range(2):
            self._add_volume_server(number)
        self._await(lambda: "fid" in self._assign(), log)

    def benchmark(self, what: str, count: int, size_bytes: int, clients: int) -> Benchmarked:
        """`weed benchmark`, so many clients at a time: `write` stores so many files on two servers, `read`
        reads so many at random of those that were written last."""
        command = [
            *(self._program, "benchmark", f"-master={self._endpoint}", f"-c={clients}", f"-n={count}"),
            *(f"-size={size_bytes}", "-replication=001", f"-list={self._directory / 'written.txt'}"),
            "-writeOnly" if what == "write" else "-readOnly",
        ]
        output = output_of(command)
        found = parse_benchmark(output)
        if found is None:
            raise Missing(f"weed benchmark gave no result: {output.strip()[-300:]}")
        return found

    def _add_volume_server(self, number: int) -> None:
        port, grpc = free_port(), free_port()
        place = self._directory / f"volume-{number + 1}"
        place.mkdir()
        self._run(
            [self._program, "volume", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", f"-port={port}",
             f"-port.grpc={grpc}", f"-dir={place}", "-max=30", f"-master={self._endpoint}",
             "-preStopSeconds=0"], self._directory / "weed.log", self._directory,
        )  # fmt: skip

    def _assign(self) -> dict[str, Any]:
        try:
            url = f"{self.master}/dir/assign?count=1&replication=001"
            with urllib.request.urlopen(url, timeout=10) as reply:
                told: dict[str, Any] = json.load(reply)
                return told
        except (OSError, ValueError):
            return {}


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


def h2load(*arguments: str) -> int:
    """Run h2load, and return the bytes of all bodies. DriverFailed unless each got a whole 2xx response."""
    output = output_of([find("h2load", "Debian package nghttp2-client"), *arguments])
    if "--h1" not in arguments and "Application protocol: h2\n" not in output:
        raise DriverFailed("h2load could not negotiate HTTP/2 with the server")
    if not (found := re.search(r"(?s)(\d+) total,.* (\d+) succeeded,.* (\d+) 2xx,.*\((\d+)\) data", output)):
        raise DriverFailed(f"h2load printed no summary: {output.strip()[-300:]}")
    total, succeeded, with_2xx, body_bytes = map(int, found.groups())
    if (good := min(succeeded, with_2xx)) < total:
        raise DriverFailed(f"only {good:,} of h2load's {total:,} requests got a whole 2xx response")
    return body_bytes


def find(name: str, package: str, beside: Path | None = None) -> str:
    """The program's path; Missing, with what to install."""
    path = os.environ.get("PATH", os.defpath) + (f"{os.pathsep}{beside}" if beside else "")
    found = shutil.which(name, path=path)
    if found is None:
        raise Missing(f"{name} ({package})")
    return found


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
    name, until = Path(command[0]).name, time.monotonic() + _BENCHMARK_S
    # In its own session, the command does not get Ctrl-C, so an interruption is not taken for its failure.
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, start_new_session=True,
        env=environment,
    ) as process:  # fmt: skip
        try:
            while time.monotonic() < until:
                try:
                    output, errors = process.communicate(timeout=_LOOK_EVERY_S)
                except subprocess.TimeoutExpired:
                    interrupts.check()
                    continue
                if process.returncode:
                    raise Missing(f"{name} failed: {(errors or output).strip()[-300:]}")
                return output
        finally:
            process.kill()
    raise Missing(f"{name} did not finish within {_BENCHMARK_S:g} s")


def _version(command: Sequence[str]) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    return (done.stdout or done.stderr).strip().splitlines()[0].removeprefix("version ")
