"""Lists and aborts the unfinished S3 multipart uploads, whose parts take space that no listing shows."""

import time
from collections.abc import Callable, Sequence
from typing import Final

from msgspec import Struct

from dws.primitives.plurals import counted
from dws.protocol.names import MULTIPART_PARTS, MULTIPART_UPLOADS
from dws.protocol.temporary_pages import UPLOAD_KEY, upload_of
from dws.sdk.audited import local_user, log_if_possible
from dws.sdk.calls import ClientCalls
from dws.sdk.paging import pages_of
from dws.sdk.version_calls import VersionCalls
from dws.tenancy.audit import AuditEntry

#: An upload may still be running for this long after its last part, because a large part takes a while.
RUNNING_S: Final = 3_600


class UnfinishedUpload(Struct):
    """A multipart upload that was neither completed nor aborted.

    Attributes:
        key: The object's key, or None if the upload has ended and only its parts remain.
        active_at: The Unix time of its latest part, or of its start.
        idle_s: The time since then, by the cluster's clock.
    """

    bucket: str
    id: str
    key: str | None
    started_at: float
    active_at: float
    idle_s: float = 0.0
    parts: int = 0
    size_bytes: int = 0

    @property
    def page(self) -> str:
        return f"{MULTIPART_UPLOADS}{self.bucket}/{self.id}"

    @property
    def may_be_running(self) -> bool:
        return self.idle_s < RUNNING_S


async def list_uploads(client: ClientCalls, bucket: str | None) -> list[UnfinishedUpload]:
    """Return the unfinished uploads of one bucket or of all, by bucket and oldest first."""
    found: dict[str, UnfinishedUpload] = {}
    for folder in (MULTIPART_UPLOADS, MULTIPART_PARTS):
        async for record in pages_of(client, f"{folder}{bucket}/" if bucket else folder).records():
            page, at = upload_of(record.name) or record.name, record.modified
            if (upload := found.get(page)) is None:
                name, _, upload_id = page.removeprefix(MULTIPART_UPLOADS).partition("/")
                key = record.extra.get(UPLOAD_KEY) if folder == MULTIPART_UPLOADS else None
                upload = found[page] = UnfinishedUpload(name, upload_id, key, at, at)
            upload.active_at = max(upload.active_at, at)
            upload.parts += folder == MULTIPART_PARTS
            upload.size_bytes += record.size
    # The clock of this computer may be wrong.
    now = (await client.internal.sibling(VersionCalls).version_listing(MULTIPART_UPLOADS, limit=1)).now
    for upload in found.values():
        upload.idle_s = max(0.0, now - upload.active_at)
    return [found[page] for page in sorted(found)]


async def abort_uploads(
    client: ClientCalls, uploads: Sequence[UnfinishedUpload], warn: Callable[[str], None]
) -> None:
    """Remove these uploads with their parts. This needs no free space."""
    by_bucket: dict[str, set[str]] = {}
    for upload in uploads:
        by_bucket.setdefault(upload.bucket, set()).add(upload.page)
    for bucket, pages in by_bucket.items():
        # The uploads go first, so that no new parts start.
        await client.remove(sorted(pages))
        async for listing in pages_of(client, f"{MULTIPART_PARTS}{bucket}/"):
            if parts := [it.name for it in listing.records if upload_of(it.name) in pages]:
                await client.remove(parts)
        detail = counted(len(pages), "upload")
        await log_if_possible(
            client, AuditEntry(time.time(), local_user(), "upload abort", bucket, detail), warn
        )
