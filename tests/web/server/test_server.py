"""The HTTP server: its port, its end."""

import signal
import socket

import pytest

from dws.errors import ConfigError, Refused
from dws.web.server.server import listen
from tests.support.waiting import WITHIN_S
from tests.web.server.scripts import running_script

APP = """
import sys
from dws.web.server.server import listen, run_loop, serve_http

class App:
    def ending(self): print("ending", flush=True)
    async def __rsgi__(self, scope, proto):
        proto.response_str(200, [("content-type", "text/plain")], scope.path)

run_loop(serve_http(App(), listen("127.0.0.1", 0), lambda port: print(port, flush=True)))
print("ended", flush=True)
"""


def test_a_port_that_is_taken_is_an_error() -> None:
    with listen("127.0.0.1", 0) as listener, pytest.raises(Refused, match="is already in use"):
        listen("127.0.0.1", listener.getsockname()[1])


def test_free_ports_lie_below_those_of_outgoing_connections() -> None:
    with listen("127.0.0.1", 0) as listener:
        assert 20_000 <= listener.getsockname()[1] < 32_000


def test_accepted_connections_send_keepalive_probes() -> None:
    with listen("127.0.0.1", 0) as listener:
        listener.setblocking(True)
        with socket.create_connection(listener.getsockname()), listener.accept()[0] as accepted:
            assert accepted.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
            assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 30


def test_an_address_of_another_machine_is_an_error() -> None:
    with pytest.raises(ConfigError, match=r"cannot listen on 192\.0\.2\.1"):
        listen("192.0.2.1", 8080)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_server_exits_cleanly_on_a_signal_with_a_client_connected(number: signal.Signals) -> None:
    with (
        running_script(APP) as (app, port),
        socket.create_connection(("127.0.0.1", port), WITHIN_S) as client,
    ):
        client.sendall(b"GET /a%20b HTTP/1.1\r\nHost: here\r\n\r\n")
        assert client.recv(4096).startswith(b"HTTP/1.1 200 OK")
        app.send_signal(number)
        rest, _ = app.communicate(timeout=30)
    assert rest.split()[-2:] == ["ending", "ended"]
    assert app.returncode == 0
