"""S3 bucket operations. A bucket is a top-level folder.

A named access key creates a private bucket, whose settings let it exist while empty. Any other sender creates
a folder without settings, for which a hidden marker page does the same.
"""

from dws.errors import Conflict, NotAllowed, NotFound, Refused
from dws.s3.errors import S3Error
from dws.s3.names import BUCKETS, PARTS, UPLOADS, check_new_bucket
from dws.s3.request import S3Request
from dws.s3.responses import OWNER, respond_xml
from dws.s3.storage import Storage, no_such_bucket
from dws.s3.xml import XML_MAX_BYTES, element, fields, malformed, parse, timestamp
from dws.tenancy.config import top_folder
from dws.tenancy.records import AccessKey, Bucket
from dws.tenancy.validation import is_bucket


async def list_buckets(storage: Storage, request: S3Request) -> None:
    """List the buckets of which the access key may read at least a part."""
    permissions, prefix = request.permissions, request.query.get("prefix", "")
    # A folder that was never written through S3 has no marker page, so its creation time is unknown.
    created = {folder: 0.0 async for folder in storage.folders("/")}
    created |= {
        each.name: each.created_at for each in permissions.config.buckets.values() if not each.removed_at
    }
    created |= {each.name.removeprefix(BUCKETS): each.modified async for each in storage.client.list(BUCKETS)}
    buckets = [
        element("Bucket", fields(Name=name, CreationDate=timestamp(at)))
        for name, at in sorted(created.items())
        if is_bucket(name) and name.startswith(prefix) and permissions.allows_part_of(name)
    ]
    respond_xml(request, "ListAllMyBucketsResult", OWNER, element("Buckets", *buckets))


async def create_bucket(storage: Storage, request: S3Request) -> None:
    """Create a bucket, ignoring the region. An existing bucket is not an error, as rclone expects."""
    if request.headers.get("x-amz-bucket-object-lock-enabled", "").lower() == "true":
        raise S3Error("NotImplemented", "Object Lock is not supported")
    body = await request.body.whole(XML_MAX_BYTES)
    # An upload of an XML file with the bucket in Host must not look successful.
    if body and parse(body).tag not in ("CreateBucketConfiguration", "CreateBucketConstraint"):
        raise malformed("is not a CreateBucketConfiguration")
    bucket, permissions = request.bucket, request.permissions
    if permissions.named_key is None:
        permissions.check(bucket, writes=True)
    if permissions.config.bucket(bucket) is None and not await storage.is_marked(bucket):
        is_new = not await storage.has_pages(bucket)
        if is_new:
            permissions.check(bucket, writes=True)
            check_new_bucket(bucket)
        if permissions.named_key is None:
            await storage.mark(bucket)
        elif is_new:
            await _create_private(storage, bucket, permissions.named_key)
    request.respond(200)


async def _create_private(storage: Storage, bucket: str, key: AccessKey) -> None:
    try:
        await storage.client.create_bucket(bucket, by=_author(key))
    except (Conflict, Refused):
        # Parallel uploads of one client may all try to create the bucket.
        if (await storage.current_config()).bucket(bucket) is None:
            raise


async def head_bucket(storage: Storage, request: S3Request) -> None:
    await storage.require_bucket(request.bucket)
    request.respond(200)


async def delete_bucket(storage: Storage, request: S3Request) -> None:
    """Delete an empty bucket and its incomplete multipart uploads."""
    bucket = request.bucket
    await storage.require_bucket(bucket)
    settings = request.permissions.config.bucket(bucket)
    key = _key_that_may_delete(request, settings) if settings else None
    if await storage.has_pages(bucket):
        text = f"the bucket {bucket!r} still contains objects, or website releases that S3 listings hide"
        raise S3Error("BucketNotEmpty", text)
    await storage.remove_below(f"{UPLOADS}{bucket}/")
    await storage.remove_below(f"{PARTS}{bucket}/")
    if key is not None:
        await _remove_settings(storage, bucket, key)
    await storage.unmark(bucket)
    request.respond(204)


def _key_that_may_delete(request: S3Request, settings: Bucket) -> AccessKey:
    """Return the request's named key, or raise S3Error if it may not remove what an administrator has set."""
    key, domains = request.permissions.named_key, request.permissions.config.domains.values()
    host = next((it.host for it in domains if top_folder(it.prefix) == settings.name), "")
    has = f"the bucket {settings.name!r} has"
    if key is None:
        text = f"{has} settings, so only a named access key or `dws bucket rm` can delete it"
        raise S3Error("AccessDenied", text)
    if (settings.quota_bytes or host) and not key.admin:
        text = f"{has} a {'domain' if host else 'quota'}, so only an admin key can delete it"
        raise S3Error("AccessDenied", text)
    if host:
        raise S3Error("InvalidBucketState", f"{has} a domain; first remove it with `dws domain rm {host}`")
    return key


async def _remove_settings(storage: Storage, bucket: str, key: AccessKey) -> None:
    try:
        await storage.client.remove_bucket(bucket, by=_author(key))
    except NotFound:
        raise no_such_bucket(bucket) from None
    except NotAllowed:
        raise
    except (Conflict, Refused) as error:
        raise S3Error("InvalidBucketState", str(error)) from None


def _author(key: AccessKey) -> str:
    return f"access key {key.name}"
