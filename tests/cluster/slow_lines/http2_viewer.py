"""Downloads over HTTPS with HTTP/2, for the benchmark's crowds of viewers."""

from contextlib import asynccontextmanager
from ssl import SSLContext
from urllib.parse import urlsplit

from h2 import events
from h2.connection import H2Connection

from dws.protocol.limits import KIB, MIB
from loadgen.bench.one_host.crowds import connection
from loadgen.bench.peers import DriverFailed

#: Chromium's flow-control window. It exceeds what a viewer reads, so only TCP slows the server down.
WINDOW_BYTES = 6 * MIB
STREAM = 1


@asynccontextmanager
async def http2_download(tls: SSLContext, url: str, offset: int):
    parts, protocol, head, body = urlsplit(url), H2Connection(), {}, bytearray()
    request = {":method": "GET", ":scheme": "https", ":authority": parts.netloc, ":path": parts.path}
    if offset:
        request["range"] = f"bytes={offset}-"
    protocol.initiate_connection()
    protocol.send_headers(STREAM, list(request.items()), end_stream=True)
    protocol.increment_flow_control_window(WINDOW_BYTES)
    protocol.increment_flow_control_window(WINDOW_BYTES, STREAM)

    async with connection(url, tls) as (reader, writer):

        async def receive() -> None:
            writer.write(protocol.data_to_send())
            if not (data := await reader.read(64 * KIB)):
                raise EOFError
            for event in protocol.receive_data(data):
                match event:
                    case events.ResponseReceived():
                        head.update(event.headers)
                    case events.DataReceived():
                        body.extend(event.data)
                    case events.StreamReset() | events.ConnectionTerminated():
                        raise DriverFailed(repr(event))

        async def read(size_bytes: int) -> bytes:
            while len(body) < size_bytes:
                await receive()
            data = bytes(body[:size_bytes])
            del body[:size_bytes]
            return data

        while not head:
            await receive()
        if (status := int(head[b":status"])) not in (200, 206):
            raise DriverFailed(f"HTTP/2 {status}")
        yield read
