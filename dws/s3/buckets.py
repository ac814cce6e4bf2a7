"""S3 bucket operations. A bucket is a top-level folder; a hidden marker page lets it exist while empty."""

from dws.s3.errors import S3Error
from dws.s3.names import BUCKETS, PARTS, UPLOADS, check_new_bucket
from dws.s3.request import S3Request
from dws.s3.responses import OWNER, respond_xml
from dws.s3.storage import Storage
from dws.s3.xml import XML_MAX_BYTES, element, fields, malformed, parse, timestamp
from dws.tenancy.validation import is_bucket


async def list_buckets(storage: Storage, request: S3Request) -> None:
    """List the buckets that the access key may read."""
    # A folder that was never written through S3 has no marker page, so its creation time is unknown.
    created = {folder: 0.0 async for folder in storage.folders("/")}
    created |= {each.name.removeprefix(BUCKETS): each.modified async for each in storage.client.list(BUCKETS)}
    buckets = [
        element("Bucket", fields(Name=name, CreationDate=timestamp(at)))
        for name, at in sorted(created.items())
        if is_bucket(name) and name.startswith(request.query.get("prefix", "")) and request.may_read(name)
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
    if not await storage.is_marked(request.bucket):
        if not await storage.has_pages(request.bucket):
            check_new_bucket(request.bucket)
        await storage.mark(request.bucket)
    request.respond(200)


async def head_bucket(storage: Storage, request: S3Request) -> None:
    await storage.require_bucket(request.bucket)
    request.respond(200)


async def delete_bucket(storage: Storage, request: S3Request) -> None:
    """Delete an empty bucket and its incomplete multipart uploads."""
    bucket = request.bucket
    await storage.require_bucket(bucket)
    if await storage.has_pages(bucket):
        text = f"the bucket {bucket!r} still contains objects, or website releases that S3 listings hide"
        raise S3Error("BucketNotEmpty", text)
    await storage.remove_below(f"{UPLOADS}{bucket}/")
    await storage.remove_below(f"{PARTS}{bucket}/")
    await storage.unmark(bucket)
    request.respond(204)
