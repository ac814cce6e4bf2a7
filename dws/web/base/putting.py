"""Stores a request's body, or other content, as a page.

A large body is written to a *spool* on the disk of this host's web server. That file becomes the server's
copy without being read again, and the other servers get theirs from it while the body arrives. Because the
spool can be read again, the upload survives the restart of any other node.
"""

import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from typing import Final

from msgspec.structs import replace

from dws.client.outbox import PutItem
from dws.client.upload import BatchResult, PutBatch
from dws.protocol.extras import pack_extra
from dws.protocol.limits import INLINE_MAX_BYTES
from dws.sdk.inputs.sources import SizedStream
from dws.sdk.transfers import Source, items_of, put_batch, put_deadline, set_extra
from dws.sdk.transport.asyncio_runner import LoopRunner
from dws.sdk.transport.dispatcher import Dispatcher
from dws.web.base.local_calls import LocalCalls
from dws.web.base.transfers.resources import WRITE_TIMEOUT_S
from dws.web.base.transfers.spool import Spool
from dws.web.base.transfers.upload_buffer import UploadBuffer

#: Selects the cluster's number of copies.
_DEFAULT_COPIES: Final = 0


async def put_page(
    runner: Dispatcher, page: PutItem, source: Source | UploadBuffer, extra: Callable[[], Mapping[str, str]],
    is_wanted: Callable[[], bool],
) -> BatchResult:  # fmt: skip
    """Store a page, and set its `size`, which until then is the declared size of a body, or -1.

    `extra` returns the user metadata once the content has been read. Raises the errors of a body too.
    """
    if isinstance(body := source, UploadBuffer):
        await body.prepare(page.size)
        page.size = body.whole_bytes or page.size
        is_large = body.whole_bytes is None or body.whole_bytes > INLINE_MAX_BYTES
        if is_large and (result := await put_spooled(runner, body, b"", page, is_wanted, extra)):
            return result
        content = await body.content()
        source = content if isinstance(content, bytes) else SizedStream(content, page.size)
    assert not isinstance(source, UploadBuffer)
    [read] = await items_of(runner, {page.name: source}, ExitStack(), has_expiry=False)
    page.source, page.size, page.digest = read.source, read.size, read.digest
    set_extra(page, extra)
    put = partial(put_batch, runner, [page], _DEFAULT_COPIES, 0.0, WRITE_TIMEOUT_S, is_wanted)
    result, size_bytes = await put()
    if result.skipped and page.is_forced:
        # A balancer of 0.7.0 skips any page whose content and metadata are unchanged.
        set_extra(page, {**extra(), "again": repr(time.time())})
        result, size_bytes = await put()
    page.size = max(page.size, size_bytes)
    return result


async def put_spooled(
    runner: Dispatcher, body: UploadBuffer, start: bytes, page: PutItem, is_wanted: Callable[[], bool] | None,
    extra: Callable[[], Mapping[str, str]] | None = None,
) -> BatchResult | None:  # fmt: skip
    """Store a request body through a spool. `start` has any bytes that the caller already took from it.

    If no spool is available, return None and leave the rest of the body unread.
    """
    calls = runner.calls if isinstance(runner, LoopRunner) else None
    if not (isinstance(calls, LocalCalls) and (servers := await calls.own_servers())):
        return None
    spool, in_thread = Spool(servers), body.in_thread
    item = replace(page, source=spool)
    put = PutBatch(
        runner.directory, put_deadline([item], WRITE_TIMEOUT_S), runner.new_id, [item], _DEFAULT_COPIES,
        patience_s=WRITE_TIMEOUT_S, direct=False,
    )  # fmt: skip
    put.is_wanted = is_wanted or put.is_wanted
    nudge = spool.on_loaded = partial(runner.nudge, put)
    try:
        runner.begin(put)
        await runner.until((put,), lambda: put.finished or spool.server is not None)
        runner.raise_if_failed(put)
        data = calls.data_directory(spool.server or 0)
        if data is None or not await in_thread(spool.open, data, start):
            return None
        await runner.during(put, body.save(spool.write, nudge))
        runner.raise_if_failed(put)
        file = await in_thread(spool.complete)
        item.packed_extra = pack_extra(extra()) if extra else item.packed_extra
        item.size, item.digest, spool.file = spool.size_bytes, spool.hash.digest(), file
        nudge()
        await runner.until((put,), lambda: put.finished)
        runner.raise_if_failed(put)
    finally:
        runner.forget(put)
        spool.on_loaded = None
        calls.loop.run_in_executor(None, spool.close)
    page.size = item.size
    if page.on_digest is not None:
        page.on_digest(item.digest)
    result: BatchResult = put.result
    return result
