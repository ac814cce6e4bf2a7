"""An HTTP/2 client that sends any frame to a connection in memory, and an application for it to talk to."""

import asyncio
import random
from collections import defaultdict
from dataclasses import dataclass, field
from types import SimpleNamespace

from hpack import Decoder, Encoder
from hyperframe.frame import (
    ContinuationFrame,
    DataFrame,
    Frame,
    GoAwayFrame,
    HeadersFrame,
    RstStreamFrame,
    SettingsFrame,
    WindowUpdateFrame,
)

from dws.protocol.limits import KIB, MIB
from dws.web.server.connection import Connection, HttpService
from tests.web.server.test_connection import App

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
FRAME_BYTES = 16 * KIB
DEFAULT_WINDOW_BYTES = 65_535
VIDEO = random.Random(1).randbytes(MIB)


class VideoApp(App):
    """The application of the HTTP/1.1 tests, with `/video?SIZE` as a streamed response."""

    def __init__(self):
        super().__init__()
        self.access_log = None
        self.streamed_bytes = self.streaming = 0

    async def __rsgi__(self, scope, proto):
        if scope.path != "/video":
            await super().__rsgi__(scope, proto)
            return
        self.streaming += 1
        try:
            body = memoryview(VIDEO)[: int(scope.query_string) if scope.query_string.isdigit() else None]
            stream = proto.response_stream(200, [])
            for start in range(0, len(body), 100 * KIB):
                await stream.send_bytes(part := body[start : start + 100 * KIB])
                self.streamed_bytes += len(part)
        finally:
            self.streaming -= 1


@dataclass
class Response:
    heads: list = field(default_factory=list)
    body: bytes = b""
    is_complete: bool = False
    reset_code: int | None = None

    @property
    def summary(self):
        """The statuses, the body, "$" for a regular end, and "!" with the code of a reset."""
        words = [dict(head)[":status"] for head in self.heads]
        words += [self.body.decode().strip(), "$" * self.is_complete]
        return " ".join(filter(None, words if self.reset_code is None else [*words, f"!{self.reset_code}"]))


class Peer(asyncio.Transport):
    """The transport of a connection whose TLS handshake has chosen HTTP/2. It does not encrypt."""

    def __init__(self, loop, window_bytes=2**30, *, other=None):
        self.loop = loop
        self.app = other.app if other else VideoApp()
        self.service = other.service if other else HttpService(self.app, loop)
        self.frames = []
        self.responses = defaultdict(Response)
        self.windows = defaultdict(lambda: DEFAULT_WINDOW_BYTES)
        self.last_id = -1
        self.is_shut = self.is_closed = False
        self._encoder, self._decoder = Encoder(), Decoder()
        self.connection = Connection(self.service, -1, "::1", 9)
        self.connection.tls = SimpleNamespace(
            is_begun=True, has_ended=False, is_http2=True, decrypt=bytes, pending=bytes,
            encrypt=lambda data: [data],
            close_notify=bytes,
        )  # fmt: skip
        self.connection.connection_made(self)
        self.send(PREFACE, SettingsFrame(settings={SettingsFrame.INITIAL_WINDOW_SIZE: window_bytes}))
        if window_bytes > DEFAULT_WINDOW_BYTES:
            self.send(WindowUpdateFrame(0, window_bytes))

    def head(self, request, *fields, has_body=False, **pseudo):
        """Return the frames that open the next stream. A pseudo-header that is None is left out."""
        method, path = request.split(" ", 1)
        pseudo = {"method": method, "scheme": "https", "authority": "h", "path": path} | pseudo
        self.last_id += 2
        pseudo_fields = [(f":{name}", value) for name, value in pseudo.items() if value is not None]
        return self.fields(self.last_id, [*pseudo_fields, *fields], has_body=has_body)

    def fields(self, stream_id, fields, *, has_body=False):
        block = self._encoder.encode(fields, huffman=False)
        frames = [HeadersFrame(stream_id, block[:FRAME_BYTES], flags=[] if has_body else ["END_STREAM"])]
        starts = range(FRAME_BYTES, len(block), FRAME_BYTES)
        frames += [ContinuationFrame(stream_id, block[it : it + FRAME_BYTES]) for it in starts]
        frames[-1].flags.add("END_HEADERS")
        return b"".join(frame.serialize() for frame in frames)

    def ask(self, request, *fields, **options):
        self.send(self.head(request, *fields, **options))
        return self.responses[self.last_id]

    def upload(self, stream_id, body):
        """Send as much of a body as the server's windows allow, and return the rest."""
        while size := min(len(body), FRAME_BYTES, self.windows[0], self.windows[stream_id]):
            self.windows[0] -= size
            self.windows[stream_id] -= size
            self.send(DataFrame(stream_id, body[:size], flags=["END_STREAM"] if size == len(body) else []))
            body = body[size:]
        return body

    def send(self, *parts):
        """Deliver frames and bytes at once, and run the server until it has nothing to do."""

        async def play():
            if data := b"".join(it.serialize() if isinstance(it, Frame) else it for it in parts):
                self.connection.data_received(data)
            quiet_rounds = 0
            for _ in range(10_000):
                await asyncio.sleep(0)
                quiet_rounds = 0 if self.service._due else quiet_rounds + 1
                if quiet_rounds == 4:
                    return
            raise AssertionError("the server is in a busy loop")

        self.loop.run_until_complete(play())

    def after(self, seconds):
        self.service.tick(self.service.now + seconds)
        self.send()

    @property
    def goaways(self):
        return [(it.last_stream_id, it.error_code) for it in self.frames if isinstance(it, GoAwayFrame)]

    def write(self, data):
        data = memoryview(data)
        while data:
            assert not self.is_shut
            frame, size = Frame.parse_frame_header(data[:9])
            frame.parse_body(data[9 : 9 + size])
            data = data[9 + size :]
            self.frames.append(frame)
            response = self.responses[frame.stream_id]
            response.is_complete |= "END_STREAM" in frame.flags
            match frame:
                case HeadersFrame():
                    response.heads.append(self._decoder.decode(frame.data))
                case DataFrame():
                    response.body += frame.data
                case RstStreamFrame():
                    response.reset_code = frame.error_code
                case WindowUpdateFrame():
                    self.windows[frame.stream_id] += frame.window_increment

    def write_eof(self):
        self.is_shut = True

    def close(self):
        self.is_shut = self.is_closed = True
        self.connection.connection_lost(None)

    abort = close

    def is_closing(self):
        return self.is_closed

    def _ignore(self, *arguments):
        pass

    set_write_buffer_limits = pause_reading = resume_reading = _ignore
