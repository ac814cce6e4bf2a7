"""Get, Put and DeleteBucketLifecycleConfiguration. A rule that dws would not apply in full is refused."""

from typing import Final

from msgspec.structs import replace

from dws.tenancy.bucket_history import HistoryChange
from dws.tenancy.records import LifecycleRule
from dws.web.s3.context.request import S3Request
from dws.web.s3.context.responses import respond_xml
from dws.web.s3.context.storage import Storage
from dws.web.s3.operations.bucket_settings import change_settings, read_settings
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.expiration import rule_id
from dws.web.s3.wire.settings.lifecycle import DOCUMENT, parse_rules, rule_xml

#: S3's default for a setting that concerns only transitions. Terraform waits until it reads the value back.
_MINIMUM_SIZE: Final = ("x-amz-transition-default-minimum-object-size", "all_storage_classes_128K")


async def get_lifecycle(storage: Storage, request: S3Request) -> None:
    rules = (await read_settings(storage, request)).lifecycle
    if not rules:
        raise S3Error("NoSuchLifecycleConfiguration", f"the bucket {request.bucket!r} has no lifecycle rules")
    named = (replace(rule, id=rule_id(rule, rules)) for rule in dict.fromkeys(rules))
    respond_xml(request, DOCUMENT, *map(rule_xml, named), headers=[_MINIMUM_SIZE])


async def put_lifecycle(storage: Storage, request: S3Request) -> None:
    header, default = _MINIMUM_SIZE
    if request.headers.get(header, default) != default:
        raise S3Error("NotImplemented", f"{header} is not supported, because dws has no storage classes")
    await _replace_rules(storage, request, parse_rules(await request.body.whole()))
    request.respond(200, [_MINIMUM_SIZE])


async def delete_lifecycle(storage: Storage, request: S3Request) -> None:
    await _replace_rules(storage, request, ())
    request.respond(204)


async def _replace_rules(storage: Storage, request: S3Request, rules: tuple[LifecycleRule, ...]) -> None:
    await change_settings(
        storage, request, lambda it: None if it.lifecycle == rules else HistoryChange(lifecycle=rules)
    )
