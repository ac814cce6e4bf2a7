"""Real gateways that hand the connections for S3 and the console to a bulk worker."""

import re
import socket
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection

import psutil
import pytest

from dws.protocol.limits import MIB
from loadgen.drill.agent_process import has_exited
from tests.support.ports import free_port
from tests.support.waiting import WITHIN_S, until
from tests.web.certificates.boulder_model import BoulderModel
from tests.web.certificates.gateways import running_site, secure_visit, visit

pytestmark = pytest.mark.slow

NAME, S3, SITE = "dws.example.org", "s3.dws.example.org", "www.example.org"
FLAGS = ("--hostname", NAME, "--mode", "proxy")


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with running_site(tmp_path_factory.mktemp("bulk")) as running:
        running.client.add_domain(SITE, to="/shop")
        yield running


def bulk_workers(gateway: psutil.Process) -> list[psutil.Process]:
    found = []
    for child in gateway.children():
        with suppress(psutil.NoSuchProcess):  # the ACME client exits when it is idle
            if "http-worker" in child.cmdline():
                found.append(child)
    return found


def is_listening(address: tuple[str, int]) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(address) == 0


def test_bulk_worker_starts_on_demand_restarts_and_finishes_its_transfers(site, request):
    address = site.gateway(2, *FLAGS, "--s3-port", s3_port := free_port())
    gateway, s3_address = psutil.Process(site.cluster.nodes["gateway-2"].pid), (address[0], s3_port)
    request.addfinalizer(lambda: site.cluster.kill("gateway-2"))
    assert is_listening(s3_address)
    assert visit(address, SITE).status == visit(s3_address, S3, "/minio/health/live").status == 200
    assert not gateway.children()

    assert visit(s3_address, S3).status == 403
    [killed] = gateway.children()
    killed.kill()
    site.cluster.wait_logged("gateway-2", f"the bulk worker (pid {killed.pid}) was killed by SIGKILL")

    site.client.put({"/shop/film.mp4": (film := bytes(16 * MIB))})
    token = site.client.create_access_key("uploader", admin=True).token
    with (
        closing(HTTPConnection(*address, timeout=WITHIN_S)) as download,
        closing(HTTPConnection(*address, timeout=WITHIN_S)) as upload,
        closing(HTTPConnection(*address, timeout=WITHIN_S)) as idle,
    ):
        # The first request takes the connection to the bulk worker, which then reports on the whole gateway.
        for path in ("/shop/", "/_dws/metrics"):
            download.request("GET", path, headers={"Host": NAME})
            body = download.getresponse().read()
        [worker] = gateway.children()
        [started] = re.findall(rb"\nprocess_start_time_seconds (\S+)", body)
        assert float(started) == pytest.approx(gateway.create_time(), abs=2)

        idle.request("GET", "/shop/", headers={"Host": NAME})
        idle.getresponse().read()
        headers = {"Authorization": f"Bearer {token}", "Content-Length": "4", "Expect": "100-continue"}
        upload.request("PUT", "/shop/late", headers={"Host": NAME, **headers})
        assert upload.sock.recv(100).startswith(b"HTTP/1.1 100")
        download.request("GET", "/shop/film.mp4", headers={"Host": NAME})
        with download.getresponse() as response:
            gateway.terminate()
            until(lambda: not is_listening(address), "the gateway has closed its port")
            # The bulk worker closes idle connections when it gets the signal too.
            assert idle.sock.recv(1) == b""
            upload.send(b"late")
            assert upload.getresponse().status == 201
            assert len(response.read()) == len(film)
    until(lambda: has_exited(worker) and not site.cluster.is_running("gateway-2"), "both processes exit")
    assert site.cluster.nodes["gateway-2"].exit_code() == 0


def test_visitors_of_the_https_port_do_not_wait_for_the_bulk_worker(site, tmp_path):
    with ExitStack() as stack:
        authority = BoulderModel(tmp_path / "authority", stack)
        address = site.gateway(1, *FLAGS, *authority.flags, "--redirect-port", authority.http_port)
        stack.callback(site.cluster.kill, "gateway-1")
        gateway = psutil.Process(site.cluster.nodes["gateway-1"].pid)
        assert secure_visit(address, SITE, authority.root).status == 200
        assert not bulk_workers(gateway)
        assert secure_visit(address, S3, authority.root).status == 403
        assert visit(address, SITE, "/", authority.root, server_name=S3).status == 200

        [worker] = bulk_workers(gateway)
        worker.suspend()
        assert visit(address, SITE, "/", authority.root).status == 200
        assert visit(address, S3, "/", authority.root, server_name=SITE).status == 403
    until(lambda: has_exited(worker), "the bulk worker dies with its parent")
