"""Changes to a bucket's visibility through S3.

A bucket has one visibility. Its ACL and its policy are two views of it, so the latest change of either wins.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from dws.access.principal import Action
from dws.access.visibility import Visibility
from dws.s3.context.request import S3Request
from dws.s3.context.storage import Storage
from dws.s3.operations.bucket_settings import store_settings
from dws.s3.wire.errors import S3Error
from dws.tenancy.records import Bucket


async def publish(storage: Storage, request: S3Request, prefixes: Sequence[str], policy: str = "") -> None:
    """Open exactly these key prefixes to anonymous readers. "" is the whole bucket. Raises S3Error."""
    permissions = request.permissions
    for prefix in prefixes:
        if permissions.visibility(request.bucket, prefix) is Visibility.CLOSED:
            text = "cannot be made public, because the balancer's `private` setting covers it"
            raise S3Error("AccessDenied", f"{f'/{request.bucket}/{prefix}'!r} {text}")

    def plan(settings: Bucket) -> Bucket:
        if "" in prefixes:
            wanted = replace(settings.with_visibility(True), policy=policy)
        else:
            # Only a named access key can still use a private bucket. For others, the default of `/` returns.
            closed = False if permissions.allows(Action.MAKE_PRIVATE, request.bucket) else None
            public = closed if settings.public or prefixes else settings.public
            wanted = replace(settings, public=public, public_prefixes=tuple(prefixes), policy=policy)
        if wanted != settings:
            permissions.check(Action.CHANGE_VISIBILITY, request.bucket, settings=settings)
        return wanted

    opened = ", ".join(f"{prefix}*" for prefix in prefixes)
    await store_settings(storage, request, plan, f"public: {opened}" if opened else "no public access")


async def make_private(storage: Storage, request: S3Request) -> None:
    """Do what `dws bucket set --private` does. Raises S3Error."""

    def plan(settings: Bucket) -> Bucket:
        if settings.public is False and not settings.public_prefixes:
            return settings
        request.permissions.check(Action.MAKE_PRIVATE, request.bucket)
        return settings.with_visibility(False)

    await store_settings(storage, request, plan, "private")
