"""The S3 operations on a bucket's CORS rules: GetBucketCors, PutBucketCors and DeleteBucketCors."""

from msgspec.structs import replace

from dws.tenancy.records import CorsRule
from dws.web.s3.context.request import S3Request
from dws.web.s3.context.responses import respond_xml
from dws.web.s3.context.storage import Storage
from dws.web.s3.operations.bucket_settings import read_settings, store_settings
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.settings.cors import DOCUMENT, parse_rules, rule_xml
from dws.web.s3.wire.xml import SETTINGS_MAX_BYTES


async def get_cors(storage: Storage, request: S3Request) -> None:
    if not (rules := (await read_settings(storage, request)).cors):
        raise S3Error("NoSuchCORSConfiguration", f"the bucket {request.bucket!r} has no CORS rules")
    respond_xml(request, DOCUMENT, *map(rule_xml, rules))


async def put_cors(storage: Storage, request: S3Request) -> None:
    await _replace_rules(storage, request, parse_rules(await request.body.whole(SETTINGS_MAX_BYTES)))
    request.respond(200)


async def delete_cors(storage: Storage, request: S3Request) -> None:
    await _replace_rules(storage, request, ())
    request.respond(204)


async def _replace_rules(storage: Storage, request: S3Request, rules: tuple[CorsRule, ...]) -> None:
    await store_settings(storage, request, lambda it: replace(it, cors=rules), f"CORS rules: {len(rules)}")
