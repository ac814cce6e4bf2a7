"""A certificate authority for tests, on loopback: pebble and its mock DNS server (Debian: pebble)."""

import json
import os
import shutil
import socket
import ssl
import subprocess
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path

import pytest

from tests.support.acme_server import AcmeServer, Response
from tests.support.ports import free_ports
from tests.support.waiting import until

needs_pebble = pytest.mark.skipif(not shutil.which("pebble"), reason="needs pebble (Debian: pebble)")


class Pebble(AcmeServer):
    """It asks `name_server` instead of the mock, if given. With `mac_keys`, it demands account binding."""

    def __init__(
        self, directory: Path, stack: ExitStack, lifetime_s: int = 90 * 86_400, name_server: str = "",
        mac_keys: dict[str, str] | None = None,
    ) -> None:  # fmt: skip
        super().__init__(directory, stack)
        self._trust = ssl.create_default_context(cafile=self.api_root)
        self._port, management, dns, self._dns_management = free_ports(4)
        settings = {
            "listenAddress": f"127.0.0.1:{self._port}", "managementListenAddress": f"127.0.0.1:{management}",
            "certificate": str(self.api_root), "privateKey": str(self._api_key), "httpPort": self.http_port,
            "tlsPort": self.http_port, "certificateValidityPeriod": lifetime_s,
            "externalAccountBindingRequired": bool(mac_keys), "externalAccountMACKeys": mac_keys or {},
        }  # fmt: skip
        (directory / "pebble.json").write_text(json.dumps({"pebble": settings}))
        mock_dns = [
            "pebble-challtestsrv", "-dns01", f"127.0.0.1:{dns}", "-defaultIPv6", "", "-http01", "",
            "-https01", "", "-tlsalpn01", "", "-management", f"127.0.0.1:{self._dns_management}",
        ]  # fmt: skip
        name_server = name_server or f"127.0.0.1:{dns}"
        pebble = ["pebble", "-config", str(directory / "pebble.json"), "-dnsserver", name_server]
        # By default, pebble adds random delays and failures to test its clients.
        quick = {"PEBBLE_VA_NOSLEEP": "1", "PEBBLE_WFE_NONCEREJECT": "0", "PEBBLE_AUTHZREUSE": "0"}
        log = stack.enter_context((directory / "pebble.log").open("wb"))
        for command in (mock_dns, pebble):
            process = subprocess.Popen(command, stdout=log, stderr=log, env=os.environ | quick)
            stack.callback(process.wait)
            stack.callback(process.kill)
        for port in (self._port, management, self._dns_management):
            until(lambda port=port: _accepts(port), f"pebble listens on port {port}")
        self.root.write_bytes(self._send(management, "GET", "/roots/0", {}, b"")[2])

    def point(self, host: str, address: str) -> None:
        for action in ("clear-a", "add-a"):
            with closing(HTTPConnection("127.0.0.1", self._dns_management, timeout=60)) as connection:
                connection.request("POST", f"/{action}", json.dumps({"host": host, "addresses": [address]}))
                assert connection.getresponse().status == 200

    def respond(self, method: str, path: str, headers: dict[str, str], body: bytes) -> Response:
        return self._send(self._port, method, path, headers, body)

    def _send(self, port: int, method: str, path: str, headers: dict[str, str], body: bytes) -> Response:
        with closing(HTTPSConnection("127.0.0.1", port, timeout=60, context=self._trust)) as connection:
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            fields = {name: ", ".join(response.headers.get_all(name)) for name in response.headers}
            return response.status, fields, response.read()


def _accepts(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
