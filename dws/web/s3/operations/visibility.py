"""Changes to a bucket's visibility through S3.

A bucket has one visibility. Its ACL and its policy are two views of it, so the latest change of either wins.
"""

from typing import Final

from dws.access.principal import Action
from dws.access.public_access import PublicAccess
from dws.access.visibility import is_closed
from dws.tenancy.records import Bucket
from dws.web.s3.context.request import S3Request
from dws.web.s3.context.storage import Storage
from dws.web.s3.operations.bucket_settings import store_settings
from dws.web.s3.wire.errors import S3Error

#: What the bucket ACL `public-read` grants.
PUBLIC_READ: Final = PublicAccess(("",), ("",))


async def publish(storage: Storage, request: S3Request, access: PublicAccess, policy: str = "") -> None:
    """Give anonymous readers exactly this access. Raises S3Error."""
    permissions = request.permissions
    for prefix in access.readable + access.listable + access.patterns:
        if is_closed(permissions.config, f"/{request.bucket}/{prefix}"):
            text = "cannot be made public, because the balancer's `private` setting covers it"
            raise S3Error("AccessDenied", f"{f'/{request.bucket}/{prefix}'!r} {text}")

    def plan(settings: Bucket) -> Bucket:
        # Only a named access key can still use a private bucket. For others, the default of `/` returns.
        closed = False if permissions.allows(Action.MAKE_PRIVATE, request.bucket) else None
        is_open = settings.public or permissions.visibility(request.bucket).is_open
        rest = closed if is_open or any(access) else settings.public
        wanted = access.applied_to(settings, policy, rest)
        if wanted != settings:
            permissions.check(Action.CHANGE_VISIBILITY, request.bucket, settings=settings)
        return wanted

    await store_settings(storage, request, plan, str(access))


async def make_private(storage: Storage, request: S3Request) -> None:
    """Do what `dws bucket set --private` does. Raises S3Error."""

    def plan(settings: Bucket) -> Bucket:
        if settings.public is False and not settings.opened_prefixes:
            return settings
        request.permissions.check(Action.MAKE_PRIVATE, request.bucket)
        return settings.with_visibility(False)

    await store_settings(storage, request, plan, "private")
