"""Refuses an S3 write of a site's rule file that would leave other objects without their last guard.

`aws s3 sync --delete` from a folder that lacks `_headers` would otherwise publish what that file protects.
"""

from collections.abc import Collection, Mapping

from dws.access.site_rules import FILE_MAX_BYTES
from dws.bulk.review import NewGuards, Review, exposure_hazards
from dws.hazards import describe
from dws.protocol.messages import Span
from dws.sdk.async_client import AsyncClient
from dws.web.base.transfers.upload_buffer import UploadBuffer
from dws.web.s3.wire.errors import S3Error

#: What an S3 write can store: a request's body, or parts of other objects.
Content = bytes | UploadBuffer | Span | list[Span]


async def content_of(client: AsyncClient, source: Content) -> bytes:
    """Return the new content of a rule file. Raises S3Error if it is too large to take effect."""
    spans = [source] if isinstance(source, Span) else source
    if isinstance(spans, UploadBuffer):
        content = await spans.whole(FILE_MAX_BYTES)
    elif isinstance(spans, bytes):
        content = spans
    elif sum(it.end - it.start for it in spans) <= FILE_MAX_BYTES:
        content = b"".join(
            [await client.get(it.name, version=it.version, start=it.start, end=it.end) for it in spans]
        )
    else:
        content = None
    if content is None:
        raise S3Error("EntityTooLarge", f"a site's rule file may have at most {FILE_MAX_BYTES:,} bytes")
    return content


async def refusal(
    client: AsyncClient,
    stored: Mapping[str, bytes] = {},
    removed: Collection[str] = (),
    leaving: Collection[str] = (),
) -> S3Error | None:
    """Return the error for a change of some rule files, or None. The `leaving` objects are deleted too."""
    review = await Review.start(client, NewGuards(dict.fromkeys(removed, 0), {}, stored))
    if not (hazards := await exposure_hazards(review.all((), leaving.__contains__))):
        return None
    remedy = "delete those files first, or use `dws put` or `dws rm` with --allow-public"
    return S3Error("InvalidRequest", describe([it._replace(remedy=remedy) for it in hazards]))
