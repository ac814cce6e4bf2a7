"""Parsing and encoding of a bucket's CORS rules."""

import re
from typing import Final
from xml.etree.ElementTree import Element

from dws.tenancy.records import CorsRule
from dws.web.s3.wire.arguments import parse_uint
from dws.web.s3.wire.cors import METHODS
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.xml import children, element, fields, malformed, parse_document
from dws.web.server.headers import TOKEN

DOCUMENT: Final = "CORSConfiguration"
_ELEMENTS: Final = ("ID", "AllowedOrigin", "AllowedMethod", "AllowedHeader", "ExposeHeader", "MaxAgeSeconds")
_MAX_AGE_S: Final = (1 << 31) - 1
#: A browser's Origin header never has a path, so a rule that ends with a slash would match nothing.
_ORIGIN: Final = re.compile(r"([!-.0-~]*://)?[!-.0-~]+")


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
