"""An HTTP/2 client with the interface of `http.client`, so that one test can run over both protocols.

A fixture starts its server with `flags_for(protocol, ...)`, and `connect` chooses the protocol by the URL's
scheme. The client is built on `h2`, which shares no code with the server and rejects malformed responses.
"""

import io
import socket
import ssl
from collections import defaultdict, deque
from http.client import HTTPConnection, HTTPMessage, IncompleteRead
from pathlib import Path
from urllib.parse import urlsplit

from h2 import events
from h2.connection import H2Connection

from tests.support.waiting import WITHIN_S
from tests.web.sites.certificates import made

HTTP1, HTTP2 = PROTOCOLS = ("http1", "http2")


def flags_for(protocol: str, directory: Path) -> list[str]:
    """Return the flags of a cluster or gateway that is to be tested over `protocol`."""
    if protocol == HTTP1:
        return []
    return ["--tls-cert", str(made(directory) / "one.pem"), "--tls-key", str(directory / "one.key")]


def connect(url: str) -> HTTPConnection:
    """Return an HTTP/1.1 connection for an http URL, and an HTTP/2 connection for an https URL."""
    parts = urlsplit(url)
    return (Http2Connection if parts.scheme == "https" else HTTPConnection)(parts.netloc, timeout=WITHIN_S)


class Http2Connection(HTTPConnection):
    """A connection that can have several requests open. `getresponse` answers the oldest of them."""

    def connect(self):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.set_alpn_protocols(["h2"])
        self.sock = context.wrap_socket(socket.create_connection((self.host, self.port), self.timeout))
        self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        assert self.sock.selected_alpn_protocol() == "h2"
        self._h2, self._events, self._unanswered = H2Connection(), defaultdict(deque), deque()
        self._h2.initiate_connection()
        # Otherwise the responses that are not read yet would block the one that is.
        self._h2.increment_flow_control_window(2**30)

    def putrequest(self, method, url, skip_host=False, skip_accept_encoding=False):
        authority = f"{self.host}:{self.port}"
        self._pseudo = {":method": method, ":scheme": "https", ":authority": authority, ":path": url}
        self._fields = [] if skip_accept_encoding else [("accept-encoding", "identity")]

    def putheader(self, header, value):
        name, value = header.lower(), value if isinstance(value, bytes) else str(value).encode("latin-1")
        if name == "host":
            self._pseudo[":authority"] = value
        else:
            # Browsers send each cookie as a field of its own. h2 itself drops Transfer-Encoding.
            self._fields += [(name, each) for each in (value.split(b"; ") if name == "cookie" else [value])]

    def endheaders(self, message_body=None, *, encode_chunked=False):
        if self.sock is None:
            self.connect()
        self._unanswered.append(stream := self._h2.get_next_available_stream_id())
        has_body = message_body not in (None, b"")
        self._h2.send_headers(stream, [*self._pseudo.items(), *self._fields], end_stream=not has_body)
        if has_body:
            self._send_body(stream, [message_body] if isinstance(message_body, bytes) else message_body)
        self._flush()

    def getresponse(self):
        stream = self._unanswered.popleft()
        while not isinstance(event := self.next_event(stream), events.ResponseReceived):
            if isinstance(event, events.StreamReset):
                raise ConnectionResetError(event)
        return _Response(_Body(self, stream), event.headers)

    def next_event(self, stream):
        while not self._events[stream]:
            self._receive()
        if isinstance(event := self._events[stream].popleft(), events.DataReceived):
            self._h2.acknowledge_received_data(event.flow_controlled_length, stream)
        return event

    def _send_body(self, stream, parts):
        for rest in map(memoryview, parts):
            while rest:
                if size := min(self._h2.local_flow_control_window(stream), self._h2.max_outbound_frame_size):
                    self._h2.send_data(stream, bytes(rest[:size]))
                    self._flush()
                    rest = rest[size:]
                else:
                    self._receive()
                    if any(
                        isinstance(it, events.StreamEnded | events.StreamReset) for it in self._events[stream]
                    ):
                        return
        self._h2.end_stream(stream)

    def _flush(self):
        self.sock.sendall(self._h2.data_to_send())

    def _receive(self):
        self._flush()
        if not (data := self.sock.recv(65_536)):
            raise ConnectionResetError("the server closed the connection")
        for event in self._h2.receive_data(data):
            self._events[getattr(event, "stream_id", 0)].append(event)


class _Body(io.RawIOBase):
    def __init__(self, connection, stream):
        self._connection, self._stream = connection, stream
        self._rest, self._has_ended = b"", False

    def readable(self):
        return True

    def readinto(self, buffer):
        while not (self._rest or self._has_ended):
            match self._connection.next_event(self._stream):
                case events.DataReceived(data=data):
                    self._rest = data
                case events.StreamEnded():
                    self._has_ended = True
                case events.StreamReset():
                    raise IncompleteRead(b"")
        size = min(len(buffer), len(self._rest))
        buffer[:size], self._rest = self._rest[:size], self._rest[size:]
        return size


class _Response(io.BufferedReader):
    def __init__(self, body, fields):
        super().__init__(body)
        self.status, self.headers = int(fields[0][1]), HTTPMessage()
        for name, value in fields[1:]:
            self.headers[name.decode()] = value.decode("latin-1")
        self.getheader, self.getheaders = self.headers.get, self.headers.items
