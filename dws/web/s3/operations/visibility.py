"""Changes to a bucket's visibility through S3.

A bucket has one visibility. Its ACL and its policy are two views of it, so the latest change of either wins.
"""

from typing import Final

from dws.access.principal import Action
from dws.access.public_access import PublicAccess
from dws.access.visibility import is_closed
from dws.errors import Refused
from dws.hazards import Consent, Hazard, describe, unaccepted
from dws.sdk.publication import bucket_hazards
from dws.tenancy.records import Bucket
from dws.web.s3.context.request import S3Request
from dws.web.s3.context.storage import Storage
from dws.web.s3.operations.bucket_settings import store_settings
from dws.web.s3.wire.errors import S3Error

#: What the bucket ACL `public-read` grants.
PUBLIC_READ: Final = PublicAccess(("",), ("",))
#: S3 has no parameter with which to accept a hazard, so a statement of the policy gets this Sid.
_CONSENT_SID: Final = "DwsAllowPublic"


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

    async def review(old: Bucket, new: Bucket) -> None:
        hazards = await bucket_hazards(storage.client, old, new, opens=True)
        # A policy that names an object is meant to publish it. The Sid also accepts an incomplete search.
        named = Consent.of(access.patterns)
        wide = Consent.of([*access.patterns, f"/{request.bucket}/"], allow_public=True)
        if left := unaccepted(hazards, wide if f'"{_CONSENT_SID}"' in policy else named):
            raise Refused(describe(left, lambda it: _as_s3_option(request.bucket, it, wide)))

    await store_settings(storage, request, plan, str(access), review)


def _as_s3_option(bucket: str, hazard: Hazard, with_sid: Consent) -> str:
    if unaccepted([hazard], with_sid):
        return f"--allow-secret with each path to `dws bucket set {bucket} --public`"
    return f"the Sid {_CONSENT_SID} in a bucket policy"


async def make_private(storage: Storage, request: S3Request) -> None:
    """Do what `dws bucket set --private` does. Raises S3Error."""

    def plan(settings: Bucket) -> Bucket:
        if settings.public is False and not settings.opened_prefixes:
            return settings
        request.permissions.check(Action.MAKE_PRIVATE, request.bucket)
        return settings.with_visibility(False)

    await store_settings(storage, request, plan, "private")
