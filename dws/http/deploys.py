"""The server side of `dws deploy` over HTTP.

A deploy is a series of requests to `/_dws/deploy/SITE/`. A POST runs one step, such as taking the site's
lock. A PUT uploads a large file, with its hash as the query string. A request changes only the site in its
path. It has already been authorized as a write to that path, which is all that a `dws token --deploy` token
allows. No state is kept, so any process can continue a deploy.
"""

import re
from collections.abc import AsyncIterator
from typing import Final

import msgspec

from dws.deploy.http_client import ERROR_FIELD, REASON_FIELD
from dws.deploy.store import STORE_MAX_BYTES, ReleaseStore, Step, StepResult
from dws.errors import BadRequest, DwsError, OverBound
from dws.httpd.bodies import BodyLimits, BodyReader
from dws.httpd.budget import Claim, SharedBudget
from dws.httpd.exchange import Exchange
from dws.httpd.headers import NO_STORE, TEXT_HEADERS, HttpError
from dws.protocol.error_table import deploy_status_of
from dws.protocol.limits import MIB
from dws.protocol.names import checked_site
from dws.protocol.releases import DEPLOY
from dws.sdk.async_client import AsyncClient
from dws.sdk.inputs.sources import SizedStream
from dws.tenancy.history import folder_of

_REQUESTS_MAX: Final = 16
_STEP_MAX_BYTES: Final = STORE_MAX_BYTES + MIB
_decoder: Final = msgspec.msgpack.Decoder(Step)


class DeployHandler:
    """The handler of deploy requests. Use it only on the event loop's thread."""

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        busy = "the gateway has too many deploy requests in progress; retry later"
        self._requests = SharedBudget(_REQUESTS_MAX, busy)
        self._collected_bytes = SharedBudget(64 * MIB, busy)

    async def handle(self, request: Exchange, path: str, key_name: str = "") -> None:
        """Run one step of a deploy. `key_name` names the access key that authorized the request, if any."""
        reader = BodyReader(request, -1, BodyLimits())
        try:
            site = checked_site(path.removeprefix(DEPLOY))
            # A step whose client has disconnected must not undo a release that was made since.
            store = ReleaseStore(self._client, site, is_wanted=request.is_awaited, key_name=key_name)
            with Claim(self._requests, 1, folder_of(f"{site}/")) as claim:
                result = await self._run_step(store, request, reader, claim.owner)
        except HttpError as error:
            status, failure = error.status, DwsError(error.text)
        except DwsError as error:
            status, failure = deploy_status_of(error), error
            await reader.drain()
        else:
            headers = [NO_STORE, ("content-type", "application/vnd.msgpack")]
            request.response_bytes(200, headers, msgspec.msgpack.encode(result))
            return
        headers = [*TEXT_HEADERS, (ERROR_FIELD, failure.code), (REASON_FIELD, str(failure.reason))]
        request.response_str(status, headers, f"{failure}\n")

    async def _run_step(
        self, store: ReleaseStore, request: Exchange, reader: BodyReader, bucket: str
    ) -> StepResult:
        if request.method == "PUT":
            if not re.fullmatch("[0-9a-f]{64}", request.query_string):
                raise BadRequest("the query string must be the file's BLAKE3 digest in hex")
            await store.store_large(bytes.fromhex(request.query_string), SizedStream(_chunks(reader), -1))
            while await reader.next():
                # the file is already stored, but the client reads no response until it has sent the body
                pass
            return StepResult()
        with Claim(self._collected_bytes, 0, bucket) as collected:
            body = b"".join(await reader.up_to(_STEP_MAX_BYTES, collected.add))
            if len(body) > _STEP_MAX_BYTES:
                raise OverBound(f"deploy step too large (limit: {_STEP_MAX_BYTES:,} bytes)")
            try:
                step = _decoder.decode(body)
            except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
                raise BadRequest(f"the request body is not a valid `dws deploy` step: {error}") from None
            return await store.take(step)


async def _chunks(reader: BodyReader) -> AsyncIterator[bytes]:
    while chunk := await reader.next():
        yield chunk
