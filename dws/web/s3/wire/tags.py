"""Parsing, validation and encoding of S3 tags. An object's tags are stored like a query string."""

import unicodedata
from collections.abc import Mapping, Sequence
from typing import Final
from urllib.parse import parse_qsl
from xml.etree.ElementTree import Element

from dws.protocol.extras import TAGS, tags_in
from dws.protocol.messages import Record
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.xml import children, element, fields, malformed, parse_document, required

Tags = tuple[tuple[str, str], ...]

TAG_COUNT: Final = "x-amz-tagging-count"
OBJECT_TAGS_MAX: Final = 10
BUCKET_TAGS_MAX: Final = 50
_KEY_MAX_CHARS: Final = 128
_VALUE_MAX_CHARS: Final = 256
#: Only the characters that mean something in a query string are escaped, to keep the metadata small.
_ESCAPES: Final = {ord(each): f"%{ord(each):02X}" for each in "%&=+"}


def encoded(tags: Tags) -> str:
    return "&".join(f"{key.translate(_ESCAPES)}={value.translate(_ESCAPES)}" for key, value in tags)


def stored_tags(record: Record) -> Tags:
    return tags_in(record.packed_extra)


def sent_tags(headers: Mapping[str, str]) -> Tags:
    """Return the tags in a request's x-amz-tagging header. Raises S3Error."""
    if not (text := headers.get(TAGS)):
        return ()
    try:
        pairs = parse_qsl(text.encode("latin-1").decode(), keep_blank_values=True, errors="strict")
    except UnicodeError:
        raise S3Error("InvalidTag", f"{TAGS} is not valid UTF-8") from None
    return _checked(pairs, OBJECT_TAGS_MAX)


def parse_tagging(body: bytes, count_max: int) -> Tags:
    """Parse a Tagging document. Raises S3Error."""
    document = parse_document(body, "Tagging")
    children(document, "TagSet")
    return parse_tag_set(required(document, "TagSet"), count_max)


def parse_tag_set(tag_set: Element, count_max: int) -> Tags:
    """Parse an element whose children are Tag elements. Raises S3Error."""
    pairs = []
    for tag in tag_set:
        if tag.tag != "Tag":
            raise malformed(f"has the unknown element {tag.tag[:80]} in {tag_set.tag}")
        for child in children(tag, "Key", "Value").values():
            children(child)
        pairs.append((required(tag, "Key").text or "", tag.findtext("Value", "")))
    return _checked(pairs, count_max)


def tag_set_xml(tags: Tags) -> str:
    return element("TagSet", *(element("Tag", fields(Key=key, Value=value)) for key, value in tags))


def _checked(pairs: Sequence[tuple[str, str]], count_max: int) -> Tags:
    if len(pairs) > count_max:
        raise S3Error("InvalidTag", f"too many tags: {len(pairs):,} (limit: {count_max})")
    for key, value in pairs:
        if not 0 < len(key) <= _KEY_MAX_CHARS or len(value) > _VALUE_MAX_CHARS:
            limits = f"a key has 1 to {_KEY_MAX_CHARS} characters, and a value up to {_VALUE_MAX_CHARS}"
            raise S3Error("InvalidTag", f"invalid tag {key[:40]!r}: {limits}")
        if any(unicodedata.category(each) == "Cc" for each in key + value):
            raise S3Error("InvalidTag", f"the tag {key[:40]!r} contains a control character")
    if len(dict(pairs)) < len(pairs):
        raise S3Error("InvalidTag", "two tags have the same key")
    return tuple(sorted(pairs))
