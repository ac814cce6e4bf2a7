"""The cost of a dws host's proxies beside Caddy's, and their failover. nginx is the upstream."""

import filecmp
import os
import signal
from collections import defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Final

from dws.protocol.limits import MIB
from dws.tenancy.records import Rule
from loadgen.bench.checked_requests import get, head, send
from loadgen.bench.comparison import CONNECTIONS, Asked, Sender, compare
from loadgen.bench.one_host.servers import LOOPBACK, Caddy, DwsHost, private_environment
from loadgen.bench.peers import DriverFailed, Nginx, answers, find, h2load, output_of
from loadgen.bench.process_usage import family_cpu_s, family_memory
from loadgen.bench.run import Run
from loadgen.bench.self_signed import self_signed
from loadgen.bench.site_files import write_random
from patterns.zeromq import interrupts

_DOMAINS: Final = [f"app{number}.test" for number in range(10)]
_LOGIN_DOMAIN: Final = _DOMAINS[1]
_REQUESTS: Final = 4_000
_FORM: Final = "a=1&" * 100
_LARGE_BYTES: Final = 191 * MIB  # 200 MB
#: At 1 Gbit/s, the large file takes this long, which covers one turn of the site's visitors.
_PACED_S: Final = 1.6
_SETTLE_S: Final = 3.0
_TIMEOUT_S: Final = 60.0
#: An upstream stops after one second of load, and starts again a second later.
_OUTAGE_LOAD_S: Final = 5

_NGINX_HTTP: Final = "keepalive_requests 100000000; client_max_body_size 0; dav_methods PUT;"
_NGINX_SERVER: Final = f"""
    location ~ ^/(api|pool)/ {{ return 200 "$server_port {"x" * 2_000}"; }}
    location /auth {{ add_header Remote-User ann; return 204; }}
"""
# By default Caddy keeps fewer idle connections, and asks its upstream for gzip.
_CADDY_TRANSPORT: Final = "transport http {\nkeepalive_idle_conns_per_host 128\ncompression off\n}"
_CADDY_PROXY: Final = """\
reverse_proxy {upstream} {{
        {transport}
    }}
    @login host {login}
    forward_auth @login {upstream} {{
        uri /auth
        copy_headers Remote-User
        {transport}
    }}
"""


class _Upstream(Nginx):
    """An nginx that serves and stores files, and answers below /api and /pool with its port and 2 kB."""

    def __init__(self, directory: Path, root: Path) -> None:
        super().__init__(directory, root, http_config=_NGINX_HTTP, server_config=_NGINX_SERVER)

    def stop_and_return(self) -> None:
        interrupts.sleep(1)
        process, log = self._processes[0], self._directory / "nginx.log"
        process.send_signal(signal.SIGQUIT)  # nginx first finishes the requests that it has begun
        process.wait(_TIMEOUT_S)
        self._processes.clear()
        interrupts.sleep(1)
        assert isinstance(process.args, list)
        self._run(process.args, log, self._directory)
        self._await(lambda: answers(f"{self.url}/"), log)


class _Visitor:
    """The requests to one server's first domain. Each method raises an error if a response is wrong."""

    def __init__(self, server: DwsHost | Caddy, directory: Path, certificate: Path) -> None:
        self.server = server
        self._directory = directory
        self._large = directory / "root" / "large"
        self._curl = [find("curl", "Debian package curl"), "-sSf", "--http2", "--cacert", str(certificate)]
        self._curl += ["-H", f"Host: {_DOMAINS[0]}", "-o", os.devnull]

    def request(self, domain: str, *flags: str) -> None:
        """Send small requests over HTTP/2. Each has a new URL, so that no cached route applies."""
        urls = self._directory / "urls"
        lines = (f"{self.server.url}/api/{os.urandom(6).hex()}\n" for _ in range(_REQUESTS))
        urls.write_text("".join(lines), "utf-8")
        h2load(f"-n{_REQUESTS}", "-m16", "-H", f":authority: {domain}", "-i", str(urls), *flags)

    def download(self, *, is_paced: bool = False) -> float:
        """Download the large file, and return the bytes per second."""
        size_bytes = self._large.stat().st_size
        pace = ["--limit-rate", str(round(size_bytes / _PACED_S))] if is_paced else []
        received, rate = self._transfer("/large", "-w", "%{size_download} %{speed_download}", *pace).split()
        if int(received) != size_bytes:
            raise DriverFailed(f"{self.server.url} sent {int(received):,} of {size_bytes:,} bytes")
        return float(rate)

    def upload(self) -> None:
        self._transfer("/uploaded", "-T", str(self._large))
        if not filecmp.cmp(self._large, uploaded := self._large.with_name("uploaded"), shallow=False):
            raise DriverFailed(f"the file uploaded through {self.server.url} differs from the original")
        uploaded.unlink()

    def cpu_s(self, job: Callable[["_Visitor"], object]) -> float:
        """Return the CPU time of all of the server's processes for one job."""
        before_s = family_cpu_s(self.server.processes)
        job(self)
        return family_cpu_s(self.server.processes) - before_s

    def failures(self, method: str, pool: Sequence[_Upstream]) -> int:
        """Return how many requests fail while one upstream of the pool stops and returns."""
        body = _FORM if method == "POST" else ""
        request = head(method, "/pool/", {"host": _DOMAINS[0], "content-length": str(len(body))}).decode()
        sender = Sender(method, self.server.url, [[request + body]], self._directory)
        with ThreadPoolExecutor(1) as thread:
            outage = thread.submit(pool[-1].stop_and_return)
            load = sender.send(CONNECTIONS, seconds=_OUTAGE_LOAD_S)
            outage.result()
        used = {response.body for response in send(self.server.url, [get("/pool/", host=_DOMAINS[0])] * 100)}
        if len(used) != len(pool):
            raise DriverFailed(f"{self.server.url} uses {len(used)} of {len(pool)} upstreams after an outage")
        return load.failed

    def _transfer(self, path: str, *flags: str) -> str:
        return output_of([*self._curl, *flags, self.server.url + path], private_environment(self._directory))


class _SenderBesideDownload(Sender):
    """A sender of a site's traffic, during each of whose turns `visitor` downloads the large file."""

    def __init__(self, key: str, traffic: list[list[str]], visitor: _Visitor, directory: Path) -> None:
        super().__init__(key, visitor.server.url, traffic, directory)
        self.download_rates: list[float] = []
        self._visitor = visitor

    def send(self, connections: int, count: int = 0, seconds: int = 1) -> Asked:
        with ThreadPoolExecutor(1) as thread:
            download = thread.submit(self._visitor.download, is_paced=True)
            result = super().send(connections, count, seconds)
            self.download_rates.append(download.result())
        return result


def _add_proxies(host: DwsHost, pool: Sequence[_Upstream]) -> float:
    """Add the proxies, and return the MiB that the first ten have added once each has served a request."""
    with host.client(_TIMEOUT_S) as client:
        interrupts.sleep(_SETTLE_S)
        before_bytes = family_memory(host.processes).total()
        for domain in _DOMAINS:
            client.add_proxy(domain, [pool[0].url])
        send(host.url, [get("/api/", host=domain) for domain in _DOMAINS])
        added_bytes = family_memory(host.processes).total() - before_bytes
        client.add_proxy(f"{_DOMAINS[0]}/pool", [upstream.url for upstream in pool])
        login = Rule(forward_auth=f"{pool[0].url}/auth", copy_headers=("Remote-User",))
        client.set_domain(_LOGIN_DOMAIN, rules=[login])
    return added_bytes / MIB


def _measure_site(run: Run, host: DwsHost, visitor: _Visitor, directory: Path) -> None:
    """Measure the rate of a stored page alone, behind guards, and beside a proxied download."""
    with host.client(_TIMEOUT_S) as client:
        client.create_bucket("site", public=True)
        client.put({"/site/photo.jpg": (photo := os.urandom(20_000))})
        client.add_domain("site.test", to="/site")
        client.add_domain("guarded.test", to="/site")
        guards = Rule(allow=("10.0.0.0/8", "2001:db8::/32", LOOPBACK), rate_limit="1000000/s")
        client.set_domain("guarded.test", rules=[guards], allow_public=True)
    send(host.url, [request := get("/photo.jpg", photo, host="site.test")])
    traffic = [[request.message.decode()]]
    alone = Sender("proxy-site-alone", host.url, traffic, directory)
    beside = _SenderBesideDownload("proxy-site-beside", traffic, visitor, directory)
    guarded_traffic = [[get("/photo.jpg", host="guarded.test").message.decode()]]
    guarded = Sender("proxy-site-guarded", host.url, guarded_traffic, directory)
    alone.send(CONNECTIONS)
    compare(run, [sender for sender in (alone, guarded, beside) if run.wants(sender.key)])
    if beside.download_rates:
        run.say(f"  those downloads ran at {median(beside.download_rates) / 1e6:.0f} MB/s")


def measure_proxies(run: Run, directory: Path) -> None:
    run.say("a dws host and Caddy pass requests to nginx")
    root, form = directory / "root", directory / "form"
    root.mkdir()
    form.write_text(_FORM, "ascii")
    write_random(root / "large", 16 * MIB if run.result.small else _LARGE_BYTES)
    certificate = self_signed(directory / "server", LOOPBACK)
    jobs: dict[str, Callable[[_Visitor], object]] = {
        "posts": lambda visitor: visitor.request(_DOMAINS[0], "-d", str(form)),
        "logins": lambda visitor: visitor.request(_LOGIN_DOMAIN),
        "down": _Visitor.download, "up": _Visitor.upload,
    }  # fmt: skip
    samples: dict[str, list[float]] = defaultdict(list)
    with ExitStack() as stack:
        pool = [stack.enter_context(_Upstream(directory / f"nginx-{number}", root)) for number in range(3)]
        run.result.versions["nginx"] = pool[0].version
        directives = _CADDY_PROXY.format(
            upstream=pool[0].url, transport=_CADDY_TRANSPORT, login=_LOGIN_DOMAIN
        )
        caddy = Caddy(run, directory / "caddy", root, certificate, directives=directives, one_thread=True)
        stack.enter_context(caddy)
        host = stack.enter_context(DwsHost(run, directory / "host", certificate))
        servers: dict[str, DwsHost | Caddy] = {"host": host, "caddy": caddy}
        visitors = {side: _Visitor(server, directory, certificate[0]) for side, server in servers.items()}
        samples["proxy-memory"].append(_add_proxies(host, pool))
        os.sync()
        with run.watched():
            for name, job in jobs.items():
                for turn in run.turns:
                    for side in run.in_turn(list(visitors), turn):
                        if run.wants(key := f"{side}-proxy-{name}"):
                            samples[key].append(visitors[side].cpu_s(job))
            for method in ("GET", "POST"):
                if run.wants(key := f"proxy-failed-{method.lower()}"):
                    samples[key].append(visitors["host"].failures(method, pool))
        if run.wants("proxy-site-alone", "proxy-site-guarded", "proxy-site-beside"):
            _measure_site(run, host, visitors["host"], directory)
    for key in filter(run.wants, samples):
        run.note(key, median(samples[key]))
