"""A tunnel client that sends whatever a test gives it."""

from contextlib import contextmanager

import pytest
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect

from dws.client.tunnel import GATEWAYS_BALANCER, PATH, REPLY_MAX_BYTES, SUBPROTOCOL, Envelope, EnvelopeReader
from dws.protocol.messages import decode_reply, encode
from patterns.request_reply import Requester
from tests.support.waiting import WITHIN_S


class RawTunnel:
    def __init__(self, socket):
        self.socket = socket
        self.requester = Requester(1)
        self._reader = EnvelopeReader(REPLY_MAX_BYTES)

    def send(self, message, endpoint=GATEWAYS_BALANCER):
        _, frame = self.requester.request(encode(message), None, 0.0)
        for piece in Envelope(endpoint, frame).pieces():
            self.socket.send(piece)

    def receive(self):
        while (envelope := self._reader.take()) is None:
            self._reader.feed(self.socket.recv(WITHIN_S))
        return decode_reply(self.requester.receive(envelope.frame)[2])

    def ask(self, message, endpoint=GATEWAYS_BALANCER):
        self.send(message, endpoint)
        return self.receive()

    def wait_closed(self):
        """Return the gateway's close frame."""
        with pytest.raises(ConnectionClosed) as closed:
            self.socket.recv(WITHIN_S)
        return closed.value.rcvd


@contextmanager
def raw_tunnel(cluster, token=""):
    headers = {"authorization": f"Bearer {token or cluster.admin_token}"}
    with connect(
        cluster.gateway.replace("http", "ws", 1) + PATH, additional_headers=headers,
        subprotocols=[SUBPROTOCOL], proxy=None, open_timeout=WITHIN_S, ping_interval=None,
    ) as socket:  # fmt: skip
        yield RawTunnel(socket)
