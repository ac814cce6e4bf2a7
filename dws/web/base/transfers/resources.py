"""The memory and disk space that all transfers of a process share, whichever front end they came through."""

import resource
from pathlib import Path
from typing import Final

from dws.errors import TryAgain
from dws.protocol.limits import KIB, UPLOADS_MAX
from dws.runtime.memory_budget import MemoryBudget, own_budget
from dws.web.base.transfers.fair_threads import FairThreads
from dws.web.base.transfers.scratch import Scratch
from dws.web.server.bodies import BodyLimits, BodyReader
from dws.web.server.budget import Claim, SharedBudget
from dws.web.server.exchange import Exchange
from dws.web.server.writer import PIECE_BYTES

#: The memory of a request that waits for its client: its objects, and one small piece of its body.
REQUEST_BYTES: Final = 32 * KIB
#: A client that takes longer for a chunk is slow, and its bytes wait on the disk instead of in memory.
FAST_S: Final = 0.25
#: How long a write may wait without progress, as for a node to restart. S3 clients wait 60 s for the error.
WRITE_TIMEOUT_S: Final = 45.0
#: How long a queue for buffers may stand still, which it does only if the cluster or the disk has failed.
_BUFFER_WAIT_S: Final = 120.0
#: The threads that receive, hash and write large uploads. More than the cores, because they also sync.
_UPLOAD_THREADS: Final = 8
_BUSY: Final = "the server has no memory left for another transfer of this bucket; retry later"


class Transfers:
    """The memory and disk budgets for the transfers of one process.

    `processes` is the number of HTTP processes on the host. Temporary files are created in `directory`.

    Attributes:
        requests: The bytes that requests hold for as long as they last. Without room, a request is refused.
        buffers: The bytes of whole chunks. Without room, a transfer waits, and its socket is not read.
        open_uploads: The uploads that a web server keeps open for their clients. Others stay in `scratch`.
        bodies: The readers of the uploads in progress.
    """

    def __init__(
        self, memory: MemoryBudget | None = None, directory: Path | None = None, processes: int = 1
    ) -> None:
        memory = memory or own_budget(processes)
        # Each request may keep a file open, and connections may take half of the limit on open files.
        files = resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 3
        self.requests = SharedBudget(min(memory.requests_bytes, files * REQUEST_BYTES), _BUSY)
        # The streams of an HTTP/2 connection share its buffers, but not their files.
        self._stream_bytes = max(REQUEST_BYTES // 2, self.requests.amount // files)
        self.buffers = SharedBudget(memory.buffers_bytes, _BUSY)
        self.buffer_wait_s = _BUFFER_WAIT_S
        # The gateways of other hosts, and other clients, use the same web servers.
        self.open_uploads = SharedBudget(UPLOADS_MAX // 4 // processes, _BUSY)
        self.scratch = Scratch(directory)
        self.upload_threads = FairThreads(_UPLOAD_THREADS, "dws-upload")
        self.body_limits = BodyLimits()
        self.bodies: set[BodyReader] = set()

    def admit(self, request: Exchange, bucket: str) -> Claim:
        """Reserve memory for a request until the returned claim is released. Raises TryAgain."""
        size_bytes = self._stream_bytes if request.http_version == "2.0" else REQUEST_BYTES
        tls = request.connection.tls
        if tls is None or (tls.claim is not None and tls.claim.amount):
            return Claim(self.requests, size_bytes, bucket)
        tls.claim = Claim(self.requests, size_bytes + PIECE_BYTES, bucket)
        return tls.claim

    def interrupt_uploads(self) -> None:
        """Fail the uploads that are still arriving, so that their clients get a response before an exit."""
        for body in self.bodies:
            body.interrupt(TryAgain("the server is shutting down; send the upload again"))

    def close(self) -> None:
        self.scratch.close()
        self.upload_threads.close(wait=False)
