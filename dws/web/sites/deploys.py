"""The server side of `dws deploy` over HTTP, and of `dws apply` with a non-admin access key.

A deploy is a series of requests to `/_dws/deploy/SITE/`. A POST runs one step, such as taking the site's
lock. A PUT uploads a large file, with its hash as the query string. A request changes only the site in its
path. It has already been authorized as a write to that path, which is all that a `dws token --deploy` token
allows. No state is kept, so any process can continue a deploy.
"""

import re
from collections.abc import Awaitable, Callable
from contextlib import closing
from typing import Final

import msgspec
from msgspec import Struct

from dws.deploy.http_client import APPLY, ERROR_FIELD, JSON_TYPE, REASON_FIELD
from dws.deploy.store import (
    STORE_MAX_BYTES,
    PublishRelease,
    ReleaseStore,
    RemovePreview,
    Show,
    Step,
    StepResult,
)
from dws.errors import BadRequest, DwsError, NotAllowed, OverBound, TooFewServers, TryAgain
from dws.hazards import Unsafe, describe
from dws.protocol.error_table import deploy_status_of
from dws.protocol.limits import MIB
from dws.protocol.names import checked_site
from dws.protocol.releases import DEPLOY
from dws.sdk.async_client import AsyncClient
from dws.sdk.inputs.sources import SizedStream
from dws.sdk.transport.hosts_behind import hosts_behind_warnings
from dws.tenancy.history import folder_of
from dws.tenancy.records import AccessKey
from dws.web.base.content.reasons import refuse
from dws.web.base.transfers.resources import Transfers
from dws.web.base.transfers.upload_buffer import UploadBuffer
from dws.web.server.bodies import BodyReader
from dws.web.server.budget import Claim, SharedBudget
from dws.web.server.exchange import Exchange
from dws.web.server.headers import NO_STORE, TEXT_HEADERS, HttpError

#: The steps that run at once, because each may load a site's list of files. Others wait for their turn.
_STEPS_MAX: Final = 16
_STEP_WAIT_S: Final = 20.0
_STEP_MAX_BYTES: Final = STORE_MAX_BYTES + MIB
_decoder: Final = msgspec.msgpack.Decoder(Step)


class DeployHandler:
    """The handler of deploy requests. Use it only on the event loop's thread."""

    def __init__(self, client: AsyncClient, transfers: Transfers) -> None:
        self._client = client
        self._transfers = transfers
        busy = "the gateway has too many deploy requests in progress; retry later"
        self._steps = SharedBudget(_STEPS_MAX, busy)
        self._applies = SharedBudget(1, "the gateway is busy with other runs of `dws apply`; retry later")

    async def handle(self, request: Exchange, path: str, key_name: str = "") -> None:
        """Run one step of a deploy. `key_name` names the access key that authorized the request, if any."""

        async def step(reader: BodyReader) -> StepResult:
            site = checked_site(path.removeprefix(DEPLOY))
            request.site = f"{site}/"
            # A step whose client has disconnected must not undo a release that was made since.
            store = ReleaseStore(self._client, site, is_wanted=request.is_awaited, key_name=key_name)
            with self._transfers.admit(request, bucket := folder_of(f"{site}/")):
                if request.method == "PUT":
                    return await self._store_file(store, request.query_string, reader, bucket)
                return await self._run_step(store, reader, bucket)

        await self._answer(request, step)

    async def apply(self, request: Exchange, key: AccessKey | None) -> None:
        """Apply a file within the scope of a verified key."""

        async def run(reader: BodyReader) -> Struct:
            if key is None or not key.domains:
                raise NotAllowed("`dws apply` needs an admin access key, or an access key with --domain")
            from dws.declared.applying import apply_sent  # most processes never need it

            with (
                self._transfers.admit(request, APPLY), Claim(self._applies, 0) as turn,
                closing(UploadBuffer(self._transfers, reader, APPLY)) as buffer,
            ):  # fmt: skip
                if (body := await buffer.whole(_STEP_MAX_BYTES)) is None:
                    raise OverBound(f"the request is too large (limit: {_STEP_MAX_BYTES:,} bytes)")
                await turn.wait_for(1, _STEP_WAIT_S)
                return await apply_sent(self._client, key, body)

        await self._answer(request, run)

    async def _answer(self, request: Exchange, work: Callable[[BodyReader], Awaitable[Struct]]) -> None:
        """Send the result of some work, or its error in the form that `GatewayLink` raises again."""
        reader = BodyReader(request, -1, self._transfers.body_limits)
        try:
            result = await work(reader)
        except HttpError as error:
            status, failure = error.status, DwsError(error.text)
        except DwsError as error:
            # The client retries for as long as its own timeout allows, which may be longer than this step's.
            is_restart = isinstance(error, TooFewServers) and error.is_temporary
            failure = TryAgain(str(error)) if is_restart else error
            is_out_of_scope = isinstance(error, NotAllowed) and request.path == APPLY
            status = 403 if is_out_of_scope else deploy_status_of(failure)
            await reader.drain()
        else:
            headers = [NO_STORE, ("content-type", "application/vnd.msgpack")]
            request.response_bytes(200, headers, msgspec.msgpack.encode(result))
            return
        fields = [(ERROR_FIELD, failure.code), (REASON_FIELD, str(failure.reason))]
        if not isinstance(failure, Unsafe):
            refuse(request, status, [*TEXT_HEADERS, *fields], str(failure))
        elif JSON_TYPE in request.headers.get("accept", ""):
            body = msgspec.json.encode(failure.document()).decode()
            refuse(request, status, [NO_STORE, ("content-type", JSON_TYPE), *fields], body, str(failure))
        else:
            text = f"nothing was changed; to override this, upgrade your client: {describe(failure.hazards)}"
            refuse(request, status, [*TEXT_HEADERS, *fields], text)

    async def _store_file(
        self, store: ReleaseStore, digest: str, reader: BodyReader, bucket: str
    ) -> StepResult:
        if not re.fullmatch("[0-9a-f]{64}", digest):
            raise BadRequest("the query string must be the file's BLAKE3 digest in hex")
        with closing(UploadBuffer(self._transfers, reader, bucket)) as buffer:
            await store.store_large(bytes.fromhex(digest), SizedStream(await buffer.chunks(), -1))
        while await reader.next():
            # the file is already stored, but the client reads no response until it has sent the body
            pass
        return StepResult()

    async def _run_step(self, store: ReleaseStore, reader: BodyReader, bucket: str) -> StepResult:
        with closing(UploadBuffer(self._transfers, reader, bucket)) as buffer:
            if (body := await buffer.whole(_STEP_MAX_BYTES)) is None:
                raise OverBound(f"deploy step too large (limit: {_STEP_MAX_BYTES:,} bytes)")
            with Claim(self._steps, 0, bucket) as turn:
                await turn.wait_for(1, _STEP_WAIT_S)
                try:
                    step = _decoder.decode(body)
                except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
                    raise BadRequest(f"the request body is not a valid `dws deploy` step: {error}") from None
                del body  # the step has a copy
                result = await store.take(step)
        if isinstance(step, PublishRelease | Show | RemovePreview) and not result.lacking:
            behind = result.hosts_behind or await hosts_behind_warnings(self._client.internal.runner)
            return msgspec.structs.replace(result, warnings=result.warnings + behind)
        return result
