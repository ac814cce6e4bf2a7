"""Which operation a request is, by its method, its target and the subresource in its query.

A write to a subresource that is not known here is never taken for one to the bucket or object itself. The
caller has checked the signature and the right to the bucket, and answers what is raised.
"""

from collections.abc import Awaitable, Callable
from typing import Final

from dws.nodes.async_client import AsyncClient
from dws.nodes.leader_calls import LeaderCalls
from dws.nodes.loop_runner import LoopRunner
from dws.s3 import buckets, copies, listing, multipart, objects
from dws.s3.arguments import check_version
from dws.s3.errors import S3Error
from dws.s3.known import KnownObjects
from dws.s3.names import check_bucket
from dws.s3.reading import Reading
from dws.s3.request import READS, Request
from dws.s3.storage import Storage
from dws.s3.unsupported import UNSUPPORTED, answer_unsupported

_OPERATIONS: Final[dict[tuple[str, str, str], Callable[[Storage, Request], Awaitable[None]]]] = {
    ("GET", "service", ""): buckets.list_buckets,
    ("PUT", "bucket", ""): buckets.create_bucket,
    ("HEAD", "bucket", ""): buckets.head_bucket,
    ("DELETE", "bucket", ""): buckets.delete_bucket,
    ("GET", "bucket", ""): listing.list_objects,
    ("GET", "bucket", "versions"): listing.list_versions,
    ("POST", "bucket", "delete"): objects.delete_objects,
    ("PUT", "object", ""): objects.put_object,
    ("DELETE", "object", ""): objects.delete_object,
    ("PUT", "copy", ""): copies.copy_object,
    ("GET", "bucket", "uploads"): multipart.list_uploads,
    ("POST", "object", "uploads"): multipart.create_upload,
    ("PUT", "object", "uploadId"): multipart.upload_part,
    ("PUT", "copy", "uploadId"): multipart.copy_part,
    ("GET", "object", "uploadId"): multipart.list_parts,
    ("POST", "object", "uploadId"): multipart.complete_upload,
    ("DELETE", "object", "uploadId"): multipart.abort_upload,
}
_SUPPORTED: Final = frozenset(subresource for _, _, subresource in _OPERATIONS)
_SUBRESOURCES: Final = (_SUPPORTED | UNSUPPORTED) - {""}


class Operations:
    """calls: the runner's. balancer: its clients' endpoint. Belongs to the runner's loop."""

    def __init__(self, runner: LoopRunner, calls: LeaderCalls, balancer: str) -> None:
        self._storage = Storage(AsyncClient(runner))
        self._known = KnownObjects(self._storage, calls, balancer)
        self._reading = Reading(self._storage.client, self._known, runner)

    def ending(self) -> None:
        """Before the server waits for all answers to end."""
        self._known.release()

    async def answer(self, request: Request) -> None:
        """Raises S3Error, DwsError and ClientGone."""
        method, target, subresource = request.method, _target(request), _subresource(request)
        if target != "service":
            check_bucket(request.bucket)
        check_version(request.query.get("versionId"))
        if method in READS and target == "object" and not subresource:
            await self._reading.get_object(request)
        elif operation := _OPERATIONS.get((method, target, subresource)):
            await operation(self._storage, request)
        elif target != "service" and subresource not in _SUPPORTED:
            await answer_unsupported(self._storage, request, subresource)
        else:
            raise S3Error("MethodNotAllowed", f"dws has no operation with {method} at this address")


def _target(request: Request) -> str:
    if not request.key:
        return "bucket" if request.bucket else "service"
    return "copy" if request.method == "PUT" and copies.COPY_SOURCE in request.headers else "object"


def _subresource(request: Request) -> str:
    query = request.query
    if known := _SUBRESOURCES.intersection(query):
        return min(known)
    if request.method in READS:
        return ""
    if "partNumber" in query:
        raise S3Error("InvalidArgument", "partNumber goes with an uploadId")
    # Those that S3 will add are written without a value, as most of today's are.
    bare = (name for name, value in query.items() if not value and not name.lower().startswith("x-"))
    return next((name for name in bare if name not in ("", "versionId")), "")
