"""deploy/caddy/Caddyfile in a real Caddy, on loopback and with Caddy's internal certificate authority."""

import json
import os
import shutil
import subprocess
from base64 import b64encode
from collections.abc import Iterator
from contextlib import ExitStack
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

import dws
from tests.apps.served import ServedApp
from tests.sdk.tunnel.networks import ConnectProxy, check_transfers
from tests.support import chromium
from tests.support.launcher.launch import Cluster, launch
from tests.support.launcher.supervised import ROOT, SITE
from tests.support.ports import free_ports
from tests.support.waiting import WITHIN_S, until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("caddy"), reason="needs caddy")]

#: A name of the gateway itself. Unlike a domain, it has the dashboard.
OWN_NAME = "gateway.example.org"
CURL_HANDSHAKE_FAILED = 35
#: Global options that keep Caddy on loopback and away from public authorities and the system's trust store.
ISOLATION = """
    admin off
    local_certs
    skip_install_trust
    default_bind 127.0.0.1
    http_port {http_port}
    https_port {https_port}
"""


class Response(NamedTuple):
    version: str
    status: int
    head: str
    body: str


class Caddy:
    """Caddy with the shipped file. Only the gateway's address is replaced, and ISOLATION is added."""

    def __init__(self, directory: Path, gateway: str) -> None:
        self.http_port, self.https_port = free_ports(2)
        options = ISOLATION.format(http_port=self.http_port, https_port=self.https_port)
        text = (ROOT / "deploy/caddy/Caddyfile").read_text("utf-8")
        text = text.replace("127.0.0.1:8080", urlsplit(gateway).netloc).replace("\n{\n", "\n{" + options, 1)
        self.file, self.data = directory / "Caddyfile", directory / "caddy"
        self.file.write_text(text, "utf-8")
        self.root_certificate = self.data / "pki/authorities/local/root.crt"
        self.environment = {"PATH": os.environ["PATH"]}
        self.environment |= dict.fromkeys(("HOME", "XDG_DATA_HOME", "XDG_CONFIG_HOME"), str(directory))

    def issuers(self) -> set[str]:
        adapted = subprocess.run(
            ["caddy", "adapt", "--config", self.file], env=self.environment, capture_output=True, check=True
        )
        policies = json.loads(adapted.stdout)["apps"]["tls"]["automation"]["policies"]
        return {issuer["module"] for policy in policies for issuer in policy["issuers"]}

    def certified_names(self) -> set[str]:
        return {path.stem for path in self.data.glob("certificates/*/*/*.crt")}

    def curl(
        self, host: str, path: str, *flags: str, scheme: str = "https"
    ) -> subprocess.CompletedProcess[str]:
        port = self.https_port if scheme == "https" else self.http_port
        command = [
            "curl", "-q", "-sSi", "--noproxy", "*", "--path-as-is", "--max-time", str(WITHIN_S),
            "--cacert", str(self.root_certificate), "--connect-to", f"::127.0.0.1:{port}", *flags,
            f"{scheme}://{host}{path}",
        ]  # fmt: skip
        return subprocess.run(command, capture_output=True, text=True, check=False)

    def get(self, host: str, path: str, *flags: str, scheme: str = "https") -> Response:
        done = self.curl(host, path, *flags, scheme=scheme)
        assert done.returncode == 0, done.stderr
        head, _, body = done.stdout.partition("\n\n")
        version, status = head.split()[:2]
        return Response(version, int(status), head.lower(), body)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    flags = ("--trust-proxy", "127.0.0.1", "--public-url", f"https://{OWN_NAME}")
    with launch(tmp_path_factory.mktemp("cluster"), *flags) as running:
        yield running


@pytest.fixture(scope="module")
def caddy(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Caddy]:
    directory = tmp_path_factory.mktemp("caddy")
    front, log = Caddy(directory, cluster.gateway), directory / "log"
    assert front.issuers() == {"internal"}
    with ExitStack() as stack:
        out = stack.enter_context(log.open("w"))
        command = ["caddy", "run", "--config", str(front.file)]
        process = subprocess.Popen(command, env=front.environment, stdout=out, stderr=out)
        stack.enter_context(process)
        stack.callback(process.kill)
        until(lambda: "serving initial" in log.read_text() or process.poll() is not None, "Caddy starts")
        assert process.poll() is None, log.read_text()
        yield front


def deploy(cluster: Cluster, prefix: str, domain: str) -> None:
    cluster.command("deploy", SITE, "--to", prefix, "--domain", domain)


def test_a_domain_gets_a_certificate_once_it_is_added(cluster: Cluster, caddy: Caddy) -> None:
    assert caddy.curl("www.example.org", "/").returncode == CURL_HANDSHAKE_FAILED
    assert "www.example.org" not in caddy.certified_names()

    deploy(cluster, "/www", "www.example.org")
    response = caddy.get("www.example.org", "/")
    assert response[:2] == ("HTTP/2", 200)
    assert response.body == (SITE / "index.html").read_text("utf-8")
    assert "alt-svc: h3=" in response.head
    assert "www.example.org" in caddy.certified_names()
    redirect = caddy.get("www.example.org", "/docs/?a=1", scheme="http")
    assert redirect.status == 308 and "location: https://www.example.org/docs/?a=1" in redirect.head


def test_a_browser_gets_a_page_over_http_3(
    cluster: Cluster, caddy: Caddy, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = "quic.example.org"
    deploy(cluster, "/quic", host)
    assert caddy.get(host, "/").status == 200
    [file] = caddy.data.glob(f"certificates/*/{host}/*.crt")
    key = x509.load_pem_x509_certificate(file.read_bytes()).public_key()
    pin = b64encode(sha256(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).digest())
    flags = [
        f"--origin-to-force-quic-on={host}:443", f"--ignore-certificate-errors-spki-list={pin.decode()}",
        f"--host-resolver-rules=MAP {host} 127.0.0.1:{caddy.https_port}, MAP * ~NOTFOUND",
    ]  # fmt: skip
    monkeypatch.setattr(chromium, "FLAGS", [flag for flag in chromium.FLAGS if flag != "--disable-quic"])
    with chromium.start(tmp_path, flags=flags) as browser:
        browser.get(f"https://{host}/")
        timing = browser.execute_script("return performance.getEntriesByType('navigation')[0].toJSON()")
    assert (timing["nextHopProtocol"], timing["responseStatus"]) == ("h3", 200)


def test_a_wildcard_domain_causes_no_certificate(cluster: Cluster, caddy: Caddy) -> None:
    deploy(cluster, "/landing", "*.example.net")
    assert caddy.curl("invented.example.net", "/").returncode == CURL_HANDSHAKE_FAILED
    assert "invented.example.net" not in caddy.certified_names()


def test_only_an_existing_preview_gets_a_certificate(cluster: Cluster, caddy: Caddy) -> None:
    with cluster.client() as client:
        client.add_domain("*.preview.example.org", previews=True)
        link = urlsplit(dws.Site(client, "/next").deploy(SITE, preview=True).release.preview_url)
    assert (link.scheme, link.port) == ("https", None)
    assert [caddy.get(link.netloc, it).status for it in (f"/?{link.query}", "/")] == [200, 403]
    assert caddy.curl("0123456789abcdef-next.preview.example.org", "/").returncode == CURL_HANDSHAKE_FAILED


def test_the_dashboard_is_not_public(caddy: Caddy) -> None:
    paths = ["/_dws", "/_dws/", "/_dws/status", "/_dws/metrics", "//_dws/status", "/%5Fdws/status"]
    paths += ["/_dws/deploy/../status", "/_dws/deploy/%2e%2e/status", "/_dws/deploy/..%2fstatus"]
    paths += ["/_dws//../status", "/_dws/deploy//../status", "/a/../_dws/status", "/_dws/tunnel/../status"]
    assert {path: caddy.get(OWN_NAME, path).status for path in paths} == dict.fromkeys(paths, 404)
    assert caddy.get(OWN_NAME, "/health").status == 200
    assert caddy.get(OWN_NAME, "/_dws/deploy/www/", "-d", "{}").status == 401


def test_an_uptime_checker_reaches_its_url(caddy: Caddy) -> None:
    assert caddy.get(OWN_NAME, "/_dws/doctorz").status in (200, 503)


def test_an_app_sees_scheme_and_address(cluster: Cluster, caddy: Caddy, tmp_path: Path) -> None:
    deploy(cluster, "/shop", "shop.example.org")
    with ServedApp(cluster, tmp_path / "log", "tried:app", "/shop/api"):
        until(lambda: caddy.get("shop.example.org", "/api/").status == 200, "the gateway finds the app")
        assert caddy.get("shop.example.org", "/api/scheme").body == "https"
        assert caddy.get("shop.example.org", "/api/address", "--interface", "127.0.0.9").body == "127.0.0.9"


def test_a_laptop_works_through_a_connect_proxy_and_caddy(
    cluster: Cluster, caddy: Caddy, monkeypatch: pytest.MonkeyPatch
) -> None:
    url, token = f"https://{OWN_NAME}", cluster.admin_token
    monkeypatch.setenv("SSL_CERT_FILE", str(caddy.root_certificate))
    with ConnectProxy(caddy.https_port, monkeypatch):
        with dws.connect(url, token=token, timeout_s=WITHIN_S) as client:
            check_transfers(client, cluster.bucket())
            dws.Site(client, "/laptop").deploy(SITE, domains=["laptop.example.org"])
        assert caddy.get("laptop.example.org", "/").status == 200
        assert dws.Site.via_gateway(url, "/laptop", token).deploy(SITE, preview=True).release.number == 2
        doctor = cluster.command("doctor", env=cluster.laptop_environment | {"DWS_GATEWAY": url}, check=False)
        assert "1 host" in doctor.stdout, doctor.output
        for name, cause in ("laptop", "a site's domain"), ("unknown", "no certificate for that name"):
            wrong = dws.connect(f"https://{name}.example.org", token=token)
            with wrong, pytest.raises(dws.DwsError, match=cause):
                wrong.status()
