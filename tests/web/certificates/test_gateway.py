"""A gateway with attached certificates: SNI, HSTS, both address families, and its further ports."""

import json
import socket
import ssl
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import NamedTuple

import pytest

from dws.errors import NotAllowed
from dws.protocol.roles import WRITE
from dws.sdk.certificate_calls import save_order
from dws.sdk.client import calls_of
from dws.sdk.transport.thread_runner import complete
from dws.tenancy.certification import ORDERS, Order
from dws.tenancy.records import CERTIFICATES, HostCertificate, extra_of
from loadgen.bench.self_signed import self_signed
from tests.support.launcher.transports import both_transports_in_release
from tests.support.ports import free_ports
from tests.support.waiting import until
from tests.web.certificates.gateways import Site, running_site, secure_visit, visit
from tests.web.certificates.issuing import Issued

pytestmark = pytest.mark.slow

OWN = "gateway.example.net"
_numbers = count()


class Front(NamedTuple):
    site: Site
    https: tuple[str, int]
    http: tuple[str, int]
    dashboard: tuple[str, int]
    own_root: Path

    def domain(self) -> tuple[str, Path]:
        """Add a domain with a certificate, and return its name and the root to trust."""
        host = f"site-{next(_numbers)}.example.org"
        chain, key = self_signed(self.site.directory / host, host)
        self.site.client.add_domain(host, to="/shop")
        self.site.client.attach_certificate(host, chain, key)
        secure_visit(self.https, host, chain)
        return host, chain


@pytest.fixture(scope="module")
def front(tmp_path_factory: pytest.TempPathFactory, uses_tunnel: bool) -> Iterator[Front]:
    with running_site(tmp_path_factory.mktemp("site")) as site:
        http, dashboard = free_ports(2)
        chain, key = self_signed(site.directory / "own", OWN)
        flags = [
            "--tls-cert", chain, "--tls-key", key, "--redirect-port", http, "--dashboard", dashboard,
            "--public-url", f"https://{OWN}", "--mode", "proxy",
        ]  # fmt: skip
        https = site.gateway(1, *flags)
        if uses_tunnel:
            site.cluster.use_tunnel()
        yield Front(site, https, ("127.0.0.1", http), ("127.0.0.1", dashboard), chain)


@both_transports_in_release
def test_wildcard_certificate_serves_its_names_and_the_default_serves_others(
    front: Front, tmp_path: Path
) -> None:
    chain, key = self_signed(tmp_path / "wild", "*.wild.test")
    # One file with both parts, as Windows PowerShell would save it.
    (tmp_path / "both.pem").write_text(
        f"{key.read_text()}notes\n{chain.read_text()}", "utf-16", newline="\r\n"
    )
    front.site.client.add_domain("*.wild.test", to="/blog")
    assert front.site.dws("cert", "attach", "*.Wild.Test", tmp_path / "both.pem").exit_code == 0

    assert secure_visit(front.https, "A.wild.test", chain).body == b"<title>blog</title>"
    assert b"PRIVATE" not in front.site.client.get(f"{CERTIFICATES}*.wild.test")
    assert visit(front.https, OWN, "/blog/", front.own_root).status == 200
    listed = {it["host"]: it for it in json.loads(front.site.dws("cert", "ls", "--json").stdout)}
    assert (listed["*.wild.test"]["state"], listed["*.wild.test"]["automatic"]) == ("valid", False)

    assert front.site.dws("cert", "rm", "*.wild.test").exit_code == 0
    assert front.site.dws("cert", "rm", "*.wild.test").exit_code == 3
    assert front.site.client.get(f"{CERTIFICATES}*.wild.test") == b""

    def is_withdrawn() -> bool:
        try:
            return not visit(front.https, "a.wild.test", root=chain)
        except ssl.SSLCertVerificationError:
            return True

    until(is_withdrawn, "the certificate is no longer served")


@pytest.mark.parametrize(
    ("names", "starts_in_days", "key_of", "message"),
    [
        (["other.test"], -1, "own", "is not valid for a.b.test: it is for 'other.test'"),
        (["*.test"], -1, "own", "is not valid for a.b.test"),
        (["a.b.test"], -100, "own", "has expired"),
        (["a.b.test"], 5, "own", "is not yet valid"),
        (["a.b.test"], -1, "other", "does not match the certificate"),
    ],
)
@both_transports_in_release
def test_an_unusable_certificate_is_refused(
    front: Front, tmp_path: Path, names: list[str], starts_in_days: int, key_of: str, message: str
) -> None:
    chain, _ = self_signed(tmp_path / "own", *names, starts_in_days=starts_in_days)
    self_signed(tmp_path / "other", *names)
    result = front.site.dws("cert", "attach", "a.b.test", chain, tmp_path / f"{key_of}.key")
    assert result.exit_code == 2
    assert message in result.stderr


def test_a_wrong_order_of_files_or_certificates_is_named(front: Front, tmp_path: Path) -> None:
    chain, key = self_signed(tmp_path / "own", "a.b.test")
    other, _ = self_signed(tmp_path / "other", "ca.test")
    (tmp_path / "reversed.pem").write_text(other.read_text() + chain.read_text())
    assert (
        "must come first"
        in front.site.dws("cert", "attach", "a.b.test", tmp_path / "reversed.pem", key).stderr
    )
    assert "which file is which" in front.site.dws("cert", "attach", "a.b.test", key, chain).stderr


def test_a_chain_that_clients_reject_is_refused(front: Front, tmp_path: Path) -> None:
    leaf = Issued("a.b.test", Issued("Issuer"))
    (tmp_path / "all.pem").write_text(leaf.pem + Issued("Other").pem + leaf.key_pem)
    result = front.site.dws("cert", "attach", "a.b.test", tmp_path / "all.pem")
    assert (result.exit_code, "clients would reject the chain" in result.stderr) == (2, True)


@both_transports_in_release
def test_certificate_without_its_chain_replaces_a_complete_one_only_with_consent(front: Front, tmp_path):
    issuer = Issued("Issuer", Issued("Root"))
    leaf = Issued("chain.test", issuer)
    attempts = ((leaf.pem + issuer.pem, [], 0), (leaf.pem, [], 8), (leaf.pem, ["--allow-losses"], 0))
    for chain, flags, code in attempts:
        (tmp_path / "own.pem").write_text(chain + leaf.key_pem)
        result = front.site.dws("cert", "attach", "chain.test", tmp_path / "own.pem", *flags)
        assert (result.exit_code, "no intermediate" in result.stderr) == (code, chain == leaf.pem)


def test_a_preview_link_uses_a_domain_that_has_a_certificate(front: Front, tmp_path: Path) -> None:
    for host in ("moving.test", "working.test"):
        front.site.client.add_domain(host, to="/moving")
    front.site.client.attach_certificate("working.test", *self_signed(tmp_path / "own", "working.test"))
    (files := tmp_path / "files").mkdir()
    (files / "index.html").write_text("hello")
    assert "https://working.test/" in front.site.dws("deploy", files, "--to", "/moving", "--preview").stdout


@both_transports_in_release
def test_an_attached_certificate_cannot_be_renewed(front: Front) -> None:
    host, _ = front.domain()
    assert "was attached" in front.site.dws("cert", "renew", host).stderr
    assert "renewal of 0 certificates" in front.site.dws("cert", "renew", "--all").stderr


def test_a_deploy_to_the_redirect_port_names_the_remedy(front: Front, tmp_path: Path) -> None:
    (tmp_path / "index.html").write_text("hello")
    result = front.site.dws(
        "deploy", tmp_path, "--to", "/www", "--gateway", f"http://127.0.0.1:{front.http[1]}"
    )
    assert "use the gateway's https:// URL" in result.stderr


def test_a_write_key_can_neither_attach_a_certificate_nor_plant_a_challenge(front: Front) -> None:
    chain, key = self_signed(front.site.directory / "planted", "planted.test")
    assert front.site.dws("cert", "attach", "planted.test", chain, key, role=WRITE).exit_code == 6
    with front.site.cluster.client(key=front.site.cluster.key(WRITE)) as client, pytest.raises(NotAllowed):
        client.put({f"{ORDERS}planted.test": b""})


def test_a_damaged_certificate_does_not_hold_up_the_others(front: Front) -> None:
    damaged = HostCertificate("damaged.test", sealed_for=front.site.cluster.key().server.decode())
    page = CERTIFICATES + damaged.host
    front.site.client.put({page: b"{"}, extras={page: extra_of(damaged)})
    front.domain()
    front.site.cluster.wait_logged("gateway-1", "cannot read the certificate for damaged.test")
    front.site.client.remove_certificate(damaged.host)


@both_transports_in_release
def test_hsts_is_sent_with_every_https_response_of_its_domain(front: Front) -> None:
    (host, root), (other, other_root) = front.domain(), front.domain()

    def policy(host: str, path: str = "/", root: Path | None = root) -> str | None:
        return visit(front.https if root else front.dashboard, host, path, root).headers[
            "strict-transport-security"
        ]

    assert policy(host) is None
    assert front.site.dws("domain", "set", host, "--hsts", "1y").exit_code == 0
    assert policy(host) == policy(host, "/missing") == "max-age=31536000"
    assert policy(host, root=None) is policy(other, root=other_root) is None
    assert "has no unit" in front.site.dws("domain", "set", host, "--hsts", "365").stderr
    assert front.site.dws("domain", "set", host, "--hsts", "OFF").exit_code == 0
    assert policy(host) == "max-age=0"


def test_every_plain_port_answers_a_challenge_and_leaves_other_tokens_to_the_site(front: Front) -> None:
    host, _ = front.domain()
    client, path = front.site.client, "/.well-known/acme-challenge/"
    client.put({f"/shop{path}own": b"from another ACME client"})
    version = client.stat([ORDERS + host])[0].record.version
    complete(save_order(calls_of(client), Order(host, challenge="token.print"), version))

    for address in (front.http, front.dashboard):
        assert visit(address, host.upper(), f"{path}token").body == b"token.print"
        assert visit(address, host, f"{path}own").body == b"from another ACME client"
    assert visit(front.http, host, f"{path}../../").headers["location"] == f"https://{host}{path}../../"
    assert visit(front.http, OWN, f"{path}token").status == 404


@pytest.mark.parametrize("path", ["/_dws/", "/_dws/status", "/_dws/metrics", "/_dws/why/shop/index.html"])
def test_monitoring_is_only_on_the_dashboard_port(front: Front, path: str) -> None:
    assert visit(front.dashboard, "localhost", path).status == 200
    assert visit(front.https, "localhost", path, front.own_root, server_name=OWN).status == 404
    assert visit(front.http, "localhost", path).status == 301


def test_a_proxy_may_order_certificates_only_for_names_that_were_added(front: Front) -> None:
    host, _ = front.domain()
    front.site.client.add_domain("*.any.test", to="/shop")
    names = {host: 200, f"{host.upper()}.": 200, OWN: 200, "a.any.test": 404, "*.any.test": 404, "": 400}
    asked = {it: visit(front.dashboard, "localhost", f"/_dws/tls/ask?domain={it}").status for it in names}
    assert asked == names


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="this host has no IPv6")
@pytest.mark.parametrize("role", ["gateway", "s3"])
def test_one_listener_serves_both_address_families(front: Front, role: str, tmp_path: Path) -> None:
    host, root = front.domain()
    log = tmp_path / "access.log"
    flags = ["--https", "--redirect-port", -1, "--access-log", log]
    _, port = front.site.gateway(2, *flags, role=role, bind="::")
    for address in ("::1", "127.0.0.1"):
        secure_visit((address, port), host, root)
    until(lambda: {it.split()[0] for it in log.read_text().splitlines()} == {"::1", "127.0.0.1"}, "the log")
    front.site.cluster.kill(f"{role}-2")
