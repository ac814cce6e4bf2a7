"""What may stand between a laptop and a gateway. Everything listens and connects on loopback only."""

import os
import select
import socket
import threading
from base64 import b64encode
from contextlib import suppress
from http.client import parse_headers
from socketserver import ThreadingTCPServer

import dws

PASSWORD = "s3cr%40t"


class Server(ThreadingTCPServer):
    """Reads the head of a request, and calls `answer` with the socket and the headers."""

    allow_reuse_address = True

    def __init__(self, answer, address=("127.0.0.1", 0), tls=None):
        super().__init__(address, None)
        self.answer, self._tls = answer, tls
        self.port = self.server_address[1]
        self.requests, self._streams = [], []
        threading.Thread(target=self.serve_forever, args=[0.01]).start()

    def finish_request(self, stream, _address):
        self._streams.append(stream.dup())
        with suppress(OSError):  # clients hang up on servers that they reject
            if self._tls:
                stream = self._tls.wrap_socket(stream, server_side=True)
            with stream, stream.makefile("rb") as file:
                self.requests.append(file.readline().decode("latin-1").strip())
                headers = parse_headers(file)
                file.read(int(headers.get("content-length", 0)))
                self.answer(stream, headers)
                stream.shutdown(socket.SHUT_WR)

    def __exit__(self, *_):
        self.shutdown()
        for stream in self._streams:
            with stream, suppress(OSError):
                stream.shutdown(socket.SHUT_RDWR)
        self.server_close()


class ConnectProxy(Server):
    """A proxy with a password that joins every request to one local port. It becomes the HTTPS_PROXY."""

    def __init__(self, target_port, monkeypatch):
        super().__init__(self._join)
        self._target_port = target_port
        self.url = f"http://ann:{PASSWORD}@127.0.0.1:{self.port}"
        monkeypatch.setenv("https_proxy", self.url)
        monkeypatch.setenv("no_proxy", "")

    def _join(self, client, headers):
        if headers["proxy-authorization"] != f"Basic {b64encode(b'ann:s3cr@t').decode()}":
            client.sendall(b"HTTP/1.0 407 Proxy Authentication Required\r\n\r\n")
            return
        with socket.create_connection(("127.0.0.1", self._target_port)) as server:
            client.sendall(b"HTTP/1.0 200 Connection established\r\n\r\n")
            peers = {client: server, server: client}
            while data := (ready := select.select(peers, [], [])[0][0]).recv(1 << 16):
                peers[ready].sendall(data)


def check_transfers(client: dws.Client, bucket: str) -> None:
    """Upload and download more than a proxy's buffers and its default limit on bodies."""
    content = os.urandom((200 if os.environ.get("DWS_FULL_SIZE") else 12) << 20)
    client.put({f"/{bucket}/large": content})
    with client.open(f"/{bucket}/large") as file:
        assert b"".join(iter(lambda: file.read(32 << 20), b"")) == content
