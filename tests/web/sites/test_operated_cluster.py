"""What an operator sees of a real cluster: its access log, its messages, and an expired certificate."""

import re
import shutil
import ssl
import time
from contextlib import closing
from http.client import HTTPSConnection
from pathlib import Path

import pytest

from tests.support.launcher.launch import Cluster, SupervisedCluster, launch
from tests.support.launcher.supervised import SITE
from tests.support.waiting import WITHIN_S, until
from tests.web.sites.certificates import made
from tests.web.sites.client import ask


def get(url: str, path: str, *fields: tuple[str, str]) -> tuple[int, str]:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with closing(HTTPSConnection(url.removeprefix("https://"), timeout=WITHIN_S, context=context)) as link:
        link.putrequest("GET", path)
        for field in fields:
            link.putheader(*field)
        link.endheaders()
        answer = link.getresponse()
        return answer.status, answer.read().decode()


def by_node(url: str, metric: str) -> dict[str, float]:
    found = re.findall(rf'^{metric}{{node="(.*)"}} (.*)$', get(url, "/_dws/metrics")[1], re.M)
    return {node: float(value) for node, value in found}


def check_messages(cluster: Cluster) -> None:
    """A deploy prints the gateway's scheme and port, and an upload names its one server in the singular."""
    until(lambda: cluster.status().front_ends, "the gateway is known")
    printed = cluster.command("deploy", SITE, "--to", "/shop", "--domain", "shop.test").output
    assert f"https://shop.test:{cluster.gateway.rpartition(':')[2]}/\n" in printed
    assert ask(f"{cluster.gateway}/new.txt", "PUT", b"ab").body == b"stored /new.txt: 2 bytes on 1 server\n"
    ask(f"{cluster.gateway}/", Host="shop.test")


@pytest.mark.slow
def test_gateway_and_web_server_log_requests_and_report_certificate_expiry(tmp_path: Path) -> None:
    log, cert = tmp_path / "access.log", made(tmp_path) / "expired.pem"
    flags = ["--copies", "1", "--listings", "--access-log", str(log), "--trust-proxy", "127.0.0.1"]
    flags += ["--tls-cert", str(cert), "--tls-key", str(tmp_path / "one.key"), "--access-log-host"]
    with launch(tmp_path / "data", *flags, "--site", SITE, layout=SupervisedCluster, webservers=1) as cluster:

        def are_good() -> dict[str, bool]:
            ends = by_node(cluster.gateway, "dws_certificate_end_timestamp_seconds")
            return {node: end_s > time.time() for node, end_s in ends.items()}

        for url in (cluster.gateway, cluster.http_endpoints()["web-1"]):
            assert get(url, "/assets/", ("X-Forwarded-For", "192.0.2.7"))[0] == 200
            assert get(url, "/", ("Host", "a.test")) == (400, "the request has more than one Host header\n")
        until(lambda: are_good() == {"gateway": False, "web-1": False}, "both have expired")
        offsets_s = until(lambda: by_node(cluster.gateway, "dws_clock_offset_seconds"), "clocks")
        assert all(-WITHIN_S < offset_s <= 0 for offset_s in offsets_s.values())
        assert "has expired" in (cluster.directory / "logs" / "web-1.log").read_text()
        shutil.copy(tmp_path / "one.pem", cert)
        until(lambda: are_good() == {"gateway": True, "web-1": True}, "both are renewed")
        check_messages(cluster)
    assert re.search(r'^shop\.test:443 127\.0\.0\.1 .*"GET / HTTP/2.0" ', log.read_text(), re.M)
    assert len(re.findall(r'^\S+ 192\.0\.2\.7 .*"GET /assets/ HTTP/1.1" 200 ', log.read_text(), re.M)) == 2
    assert log.read_text().count('"GET / HTTP/1.1" 400 ') == 2
