"""Decides whether a removed bucket continues, or a new bucket takes its name."""

from msgspec.structs import replace

from dws.errors import Refused
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import Versions, View
from dws.sdk.calls import ClientCalls
from dws.sdk.paging import versions_of
from dws.tenancy.records import Bucket, Identity, Lineage


async def back_in_use(client: ClientCalls, bucket: Bucket, version: int, *, by_owner: bool) -> Bucket:
    """Return the settings to store when the name of a bucket is used, which may have been removed.

    A removed bucket continues if its owner asks, or if an undo has brought its pages back. Otherwise the name
    gets a new identity. Raises Refused if the new bucket would contain pages of the removed one.

    Args:
        version: The version of the page that stores `bucket`.
    """
    if not bucket.removed_at:
        return bucket
    if by_owner:
        return bucket.reopened()
    newest, has_pages, folder = version, False, f"/{bucket.name}/"
    async for reply in versions_of(client, Versions(folder, View.ALL, LIST_MAX_ENTRIES)):
        for page in reply.versions:
            if page.revision.is_current and page.version < version:
                if page.revision.earlier:
                    return bucket.reopened()
                raise Refused(
                    f"{folder} holds pages of the removed bucket of this name; remove them with `dws rm -r"
                    f" --releases {folder}`, or bring that bucket back with `dws bucket reopen {bucket.name}`"
                )
            newest, has_pages = max(newest, page.version), has_pages or page.revision.is_current
    # Pages that were stored since the removal belong to the new bucket, and so does their history.
    identity = Identity(bucket.removed_at, version if has_pages else newest)
    return replace(bucket, removed_at=0.0, lineage=Lineage(identity, bucket.identity))
