"""The S3 operations on a bucket's CORS rules: GetBucketCors, PutBucketCors and DeleteBucketCors."""

import re
from typing import Final
from xml.etree.ElementTree import Element

from msgspec.structs import replace

from dws.tenancy.records import CorsRule
from dws.web.s3.context.request import S3Request
from dws.web.s3.context.responses import respond_xml
from dws.web.s3.context.storage import Storage
from dws.web.s3.operations.bucket_settings import read_settings, store_settings
from dws.web.s3.wire.arguments import parse_uint
from dws.web.s3.wire.cors import METHODS
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.xml import SETTINGS_MAX_BYTES, children, element, fields, malformed, parse_document
from dws.web.server.headers import TOKEN

_DOCUMENT: Final = "CORSConfiguration"
_ELEMENTS: Final = ("ID", "AllowedOrigin", "AllowedMethod", "AllowedHeader", "ExposeHeader", "MaxAgeSeconds")
_MAX_AGE_S: Final = (1 << 31) - 1
#: A browser's Origin header never has a path, so a rule that ends with a slash would match nothing.
_ORIGIN: Final = re.compile(r"([!-.0-~]*://)?[!-.0-~]+")


async def get_cors(storage: Storage, request: S3Request) -> None:
    if not (rules := (await read_settings(storage, request)).cors):
        raise S3Error("NoSuchCORSConfiguration", f"the bucket {request.bucket!r} has no CORS rules")
    respond_xml(request, _DOCUMENT, *map(_rule_xml, rules))


async def put_cors(storage: Storage, request: S3Request) -> None:
    await _replace_rules(storage, request, parse_rules(await request.body.whole(SETTINGS_MAX_BYTES)))
    request.respond(200)


async def delete_cors(storage: Storage, request: S3Request) -> None:
    await _replace_rules(storage, request, ())
    request.respond(204)


async def _replace_rules(storage: Storage, request: S3Request, rules: tuple[CorsRule, ...]) -> None:
    await store_settings(storage, request, lambda it: replace(it, cors=rules), f"CORS rules: {len(rules)}")


def parse_rules(body: bytes) -> tuple[CorsRule, ...]:
    """Parse a CORSConfiguration document. Raises S3Error."""
    document = parse_document(body, _DOCUMENT)
    if {each.tag for each in document} != {"CORSRule"}:
        raise malformed("must have at least one CORSRule, and no other elements")
    return tuple(map(_parse_rule, document))


def _parse_rule(rule: Element) -> CorsRule:
    values: dict[str, list[str]] = {name: [] for name in _ELEMENTS}
    for child in rule:
        if child.tag not in values:
            raise malformed(f"has the unknown element {child.tag[:80]} in a CORSRule")
        children(child)
        values[child.tag].append((child.text or "").strip())
    ids, origins, methods, headers, exposed, ages = values.values()
    if not (origins and methods) or len(ids) > 1 or len(ages) > 1:
        raise malformed("must give each CORSRule an origin, a method, and at most one ID and MaxAgeSeconds")
    for method in methods:
        _require(method in METHODS, "AllowedMethod", method, f"one of {', '.join(METHODS)}")
    for origin in origins:
        is_valid = _ORIGIN.fullmatch(origin) is not None and origin.count("*") <= 1
        _require(
            is_valid, "AllowedOrigin", origin, "like https://*.example.org, with no path and at most one *"
        )
    for name in (*headers, *exposed):
        is_valid = TOKEN.fullmatch(name) is not None and name.count("*") <= 1
        _require(is_valid, "AllowedHeader or ExposeHeader", name, "one header name, with at most one *")
    max_age_s = min(parse_uint("MaxAgeSeconds", ages[0]), _MAX_AGE_S) if ages else None
    return CorsRule(tuple(origins), tuple(methods), tuple(headers), tuple(exposed), max_age_s, "".join(ids))


def _require(is_valid: bool, name: str, value: str, wanted: str) -> None:
    if not is_valid:
        raise S3Error("InvalidRequest", f"{name} must be {wanted}, got {value[:80]!r}")


def _rule_xml(rule: CorsRule) -> str:
    return element(
        "CORSRule",
        fields(ID=rule.id or None),
        *(fields(AllowedHeader=each) for each in rule.headers),
        *(fields(AllowedMethod=each) for each in rule.methods),
        *(fields(AllowedOrigin=each) for each in rule.origins),
        *(fields(ExposeHeader=each) for each in rule.exposed),
        fields(MaxAgeSeconds=rule.max_age_s),
    )
