"""Sending of S3 XML responses, with keep-alive whitespace while a slow operation runs."""

import asyncio
from collections.abc import Coroutine
from typing import Any, Final

from dws.errors import DwsError
from dws.s3.errors import S3Error, s3_error
from dws.s3.request import S3Request
from dws.s3.xml import DECLARATION, element, fields, root

#: dws has no user accounts, so all buckets and objects have the same owner.
OWNER_ID: Final = "dws"
ACCOUNT: Final = fields(ID=OWNER_ID, DisplayName=OWNER_ID)
OWNER: Final = element("Owner", ACCOUNT)

_HEADERS: Final = [("content-type", "application/xml")]
_KEEPALIVE_S: Final = 5.0


def respond_xml(request: S3Request, name: str, *children: str) -> None:
    request.respond(200, _HEADERS, (DECLARATION + root(name, *children)).encode())


async def respond_when_done(
    request: S3Request, name: str, work: Coroutine[Any, Any, str], keepalive_s: float = _KEEPALIVE_S
) -> None:
    """Respond with the XML elements that `work` returns. If `work` is slow, send 200 and then whitespace to
    keep the connection alive, as S3 does. Clients know that an error document may follow."""
    task = asyncio.create_task(work)
    try:
        await asyncio.wait([task], timeout=keepalive_s)
        if task.done():
            respond_xml(request, name, task.result())
            return
        stream = request.response_stream(200, _HEADERS)
        await stream.send_bytes(DECLARATION.encode())
        while not task.done():
            await stream.send_bytes(b" ")
            await asyncio.wait([task], timeout=keepalive_s)
        try:
            document = root(name, task.result()).encode()
        except S3Error as error:
            document = error.document()
        except DwsError as error:
            document = s3_error(error).document()
        await stream.send_bytes(document)
        stream.end()
    finally:
        task.cancel()
