"""Reading and changing a bucket's settings for an S3 request.

A folder without settings gets a record that leaves its visibility, quota and history period unset.
"""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable
from typing import Final

from dws.access.indirect_deletes import decide_settings
from dws.errors import BadRequest, Conflict, NotAllowed, NotFound, Refused
from dws.protocol.messages import ABSENT
from dws.sdk.audited import RecordWrite, write_records
from dws.sdk.bucket_reuse import back_in_use
from dws.tenancy.audit import AuditEntry
from dws.tenancy.bucket_history import HistoryChange
from dws.tenancy.config import ClusterConfig
from dws.tenancy.records import Bucket, bucket_page, check_bucket_size, stored_bucket
from dws.web.s3.auth.permissions import enforce
from dws.web.s3.context.request import S3Request
from dws.web.s3.context.storage import Storage, no_such_bucket
from dws.web.s3.wire.errors import S3Error

_RETRY_S: Final = 30.0
_PAUSE_MAX_S: Final = 0.1


async def read_settings(storage: Storage, request: S3Request) -> Bucket:
    """Return the settings of the request's bucket. Raises S3Error if the bucket does not exist."""
    await storage.require_bucket(request.bucket)
    return request.settings


async def change_settings(
    storage: Storage, request: S3Request, plan: Callable[[Bucket], HistoryChange | None]
) -> None:
    """Apply the change that `plan` returns for the bucket's current settings. None means no change."""

    async def attempt(config: ClusterConfig) -> None:
        await storage.require_bucket(request.bucket)
        settings = config.bucket(request.bucket) or Bucket(request.bucket)
        if (change := plan(settings)) is not None:
            enforce(decide_settings(request.sender, settings, change))
            await storage.client.set_bucket(
                request.bucket, versioning=change.versioning, object_lock=change.object_lock,
                lifecycle=change.lifecycle, expected=settings, by=request.sender.author,
                by_owner=request.permissions.owns(request.bucket),
                allow_losses=True,  # an S3 client has no way to accept a hazard
            )  # fmt: skip

    await retry_conflicts(storage, request.bucket, attempt)


async def store_settings(
    storage: Storage, request: S3Request, plan: Callable[[Bucket], Bucket], detail: str,
    review: Callable[[Bucket, Bucket], Awaitable[None]] | None = None,
) -> None:  # fmt: skip
    """Store what `plan` makes of the bucket's current settings. `detail` describes that in the audit log.

    `review` gets the old and the new settings, and raises to refuse them. Changes that affect the bucket's
    history need `change_settings` instead.
    """
    name, page = request.bucket, bucket_page(request.bucket)

    async def attempt(_: ClusterConfig) -> None:
        await storage.require_bucket(name)
        record, now = await storage.record(page), time.time()
        stored = Bucket(name, created_at=now) if record is None else stored_bucket(name, record)
        if (wanted := plan(stored)) == stored:
            return
        check_bucket_size(wanted, "the settings are too large")
        version, by_owner = record.version if record else ABSENT, request.permissions.owns(name)
        wanted = await back_in_use(storage.client, wanted, version, by_owner=by_owner)
        if review:
            await review(stored, wanted)
        entry = AuditEntry(now, request.sender.author, "bucket set", name, detail)
        await write_records(storage.client, [RecordWrite.of(wanted, version)], entry)

    await retry_conflicts(storage, name, attempt)


async def retry_conflicts(
    storage: Storage, bucket: str, attempt: Callable[[ClusterConfig], Awaitable[None]]
) -> None:
    """Call `attempt` with the current configuration until no concurrent change of the bucket gets in its way.

    Tools such as Terraform send all settings of a bucket in parallel. Raises S3Error if a change is refused.
    """
    deadline = time.monotonic() + _RETRY_S
    while time.monotonic() < deadline:
        try:
            return await attempt(await storage.current_config())
        except Conflict:
            await asyncio.sleep(random.uniform(0.0, _PAUSE_MAX_S))
        except NotFound:
            raise no_such_bucket(bucket) from None
        except BadRequest as error:
            raise S3Error("InvalidArgument", str(error)) from None
        except NotAllowed:
            raise
        except Refused as error:
            raise S3Error("InvalidBucketState", str(error)) from None
    raise S3Error("SlowDown", f"too many concurrent changes to the settings of {bucket!r}; retry later")
