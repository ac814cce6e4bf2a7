"""Sending of S3 XML responses, with keep-alive whitespace while a slow operation runs."""

import asyncio
from collections.abc import Coroutine, Sequence
from typing import Any, Final, NamedTuple

from dws.errors import DwsError
from dws.tenancy.records import ENABLED
from dws.web.s3.context.request import S3Request
from dws.web.s3.wire.errors import S3Error, s3_error
from dws.web.s3.wire.xml import DECLARATION, OWNER_ID, element, fields, root

#: dws has no user accounts, so all buckets and objects have the same owner.
ACCOUNT: Final = fields(ID=OWNER_ID, DisplayName=OWNER_ID)
OWNER: Final = element("Owner", ACCOUNT)

_HEADERS: Final = [("content-type", "application/xml")]
_KEEPALIVE_S: Final = 5.0
#: A new version's id is known only after the write, and goes into a header. Clients wait 60 s for headers.
_VERSION_ID_WAIT_S: Final = 45.0

_Headers = Sequence[tuple[str, str]]


class Result(NamedTuple):
    """The XML elements of a slow operation's response, and the headers that are known only at its end."""

    elements: str
    headers: _Headers = ()


def respond_xml(
    request: S3Request, name: str, *children: str, headers: _Headers = (), status: int = 200
) -> None:
    request.respond(status, [*_HEADERS, *headers], (DECLARATION + root(name, *children)).encode())


async def respond_when_done(
    request: S3Request, name: str, work: Coroutine[Any, Any, Result], keepalive_s: float = _KEEPALIVE_S, *,
    headers: _Headers = (),
) -> None:  # fmt: skip
    """Respond with the result of `work`. If `work` is slow, send 200 and then whitespace to keep the
    connection alive, as S3 does. Clients know that an error document may follow. The result's own headers are
    then left out."""
    task = asyncio.create_task(work)
    try:
        has_version_id = request.settings.versioning == ENABLED
        await asyncio.wait([task], timeout=_VERSION_ID_WAIT_S if has_version_id else keepalive_s)
        if task.done():
            result = task.result()
            respond_xml(request, name, result.elements, headers=[*headers, *result.headers])
            return
        stream = request.exchange.response_stream(200, [*_HEADERS, *headers])
        await stream.send_bytes(DECLARATION.encode())
        while not task.done():
            await stream.send_bytes(b" ")
            await asyncio.wait([task], timeout=keepalive_s)
        try:
            document = root(name, task.result().elements).encode()
        except (S3Error, DwsError) as raised:
            error = raised if isinstance(raised, S3Error) else s3_error(raised)
            request.exchange.log_failure(error.status, error.reason)
            document = error.document(request.id, request.exchange.raw_path)
        await stream.send_bytes(document)
        stream.end()
    finally:
        task.cancel()
