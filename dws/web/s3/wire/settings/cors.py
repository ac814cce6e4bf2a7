"""Parsing and encoding of a bucket's CORS rules."""

from typing import Final
from xml.etree.ElementTree import Element

from dws.errors import BadRequest
from dws.tenancy.records import CorsRule
from dws.tenancy.validation import check_cors
from dws.web.s3.wire.arguments import parse_uint
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.xml import children, element, fields, malformed, parse_document

DOCUMENT: Final = "CORSConfiguration"
_ELEMENTS: Final = ("ID", "AllowedOrigin", "AllowedMethod", "AllowedHeader", "ExposeHeader", "MaxAgeSeconds")
_MAX_AGE_S: Final = (1 << 31) - 1


def parse_rules(body: bytes) -> tuple[CorsRule, ...]:
    """Parse a CORSConfiguration document. Raises S3Error."""
    document = parse_document(body, DOCUMENT)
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
    max_age_s = min(parse_uint("MaxAgeSeconds", ages[0]), _MAX_AGE_S) if ages else None
    parsed = CorsRule(tuple(origins), tuple(methods), tuple(headers), tuple(exposed), max_age_s, "".join(ids))
    try:
        check_cors(parsed)
    except BadRequest as error:
        raise S3Error("InvalidRequest", str(error)) from None
    return parsed


def rule_xml(rule: CorsRule) -> str:
    return element(
        "CORSRule",
        fields(ID=rule.id or None),
        *(fields(AllowedHeader=each) for each in rule.headers),
        *(fields(AllowedMethod=each) for each in rule.methods),
        *(fields(AllowedOrigin=each) for each in rule.origins),
        *(fields(ExposeHeader=each) for each in rule.exposed),
        fields(MaxAgeSeconds=rule.max_age_s),
    )
