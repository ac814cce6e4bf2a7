"""Building escaped S3 XML responses, and parsing XML requests within size limits.

Document type declarations, and therefore custom entities, are rejected. Parsing stops at the first element
over a limit. The parser is fed in pieces, because it collects all attributes of a tag before reporting it.
"""

import re
import time
from collections.abc import Mapping
from functools import lru_cache
from typing import Final, TypeVar
from xml.etree.ElementTree import Element, TreeBuilder
from xml.parsers import expat

from dws.protocol.limits import KIB, MIB
from dws.web.s3.wire.errors import S3Error

DECLARATION: Final = '<?xml version="1.0" encoding="UTF-8"?>\n'
#: The account that responses name as the owner of everything.
OWNER_ID: Final = "dws"
#: Enough for 10,000 parts with their checksums, or for 1,000 keys of maximum length.
XML_MAX_BYTES: Final = 4 * MIB
#: The size limit of CORS rules, tags and ACLs.
SETTINGS_MAX_BYTES: Final = 64 * KIB
ELEMENTS_MAX: Final = 60_000
_DEPTH_MAX: Final = 8
#: The limit for the whole document. Clients send no attributes except namespace declarations.
_ATTRIBUTES_MAX: Final = ELEMENTS_MAX
_ELEMENT_ATTRIBUTES_MAX: Final = 16
#: Every full piece of this size must start an element, which limits the length of a tag.
_PIECE_BYTES: Final = 64 * KIB
_NAMESPACE: Final = "http://s3.amazonaws.com/doc/2006-03-01/"
#: The characters that XML 1.0 cannot represent, not even as a reference.
NOT_IN_XML: Final = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff\ufffe\uffff]")
_SPECIAL: Final = re.compile("[&<>\x00-\x1f\x7f-\x9f\ud800-\udfff\ufffe\uffff]")
_ESCAPED: Final = {"&": "&amp;", "<": "&lt;", ">": "&gt;"} | {
    chr(code): f"&#{code};" for code in (*b"\t\n\r", *range(0x7F, 0xA0))
}

_Value = TypeVar("_Value")


def escaped(text: str) -> str:
    """Escape text for XML. Characters that XML cannot represent become U+FFFD, as in MinIO."""
    return _SPECIAL.sub(lambda found: _ESCAPED.get(found[0], "\ufffd"), text)


def fields(**values: str | int | None) -> str:
    """Return one XML text element for each keyword argument that is not None."""
    return "".join(
        f"<{name}>{escaped(value) if isinstance(value, str) else str(value).lower()}</{name}>"
        for name, value in values.items()
        if value is not None
    )


def element(name: str, *children: str) -> str:
    return f"<{name}>{''.join(children)}</{name}>"


def root(name: str, *children: str) -> str:
    return f'<{name} xmlns="{_NAMESPACE}">{"".join(children)}</{name}>'


def timestamp(seconds: float) -> str:
    """Format a Unix time for XML, in whole seconds so that listings agree with Last-Modified."""
    return _timestamp(int(seconds))


@lru_cache(4_096)
def _timestamp(seconds: int) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S.000Z", time.gmtime(seconds))


def malformed(why: str) -> S3Error:
    return S3Error("MalformedXML", f"the request's XML {why}")


def parse(body: bytes) -> Element:
    """Parse an XML request body, dropping namespaces and attributes. Raises S3Error."""
    builder, parser = TreeBuilder(), expat.ParserCreate()
    count = depth = attribute_count = 0

    def start(name: str, attributes: dict[str, str]) -> None:
        nonlocal count, depth, attribute_count
        count, depth, attribute_count = count + 1, depth + 1, attribute_count + len(attributes)
        if len(attributes) > _ELEMENT_ATTRIBUTES_MAX or attribute_count > _ATTRIBUTES_MAX:
            raise malformed(
                f"has over {_ELEMENT_ATTRIBUTES_MAX} attributes in one element, or {_ATTRIBUTES_MAX:,} in all"
            )
        if count > ELEMENTS_MAX or depth > _DEPTH_MAX:
            raise malformed(f"has over {ELEMENTS_MAX:,} elements, or is nested over {_DEPTH_MAX} levels deep")
        builder.start(name.rpartition(":")[2], {})

    def end(name: str) -> None:
        nonlocal depth
        depth -= 1
        builder.end(name.rpartition(":")[2])

    def refuse(*declared: object) -> None:
        raise malformed("must not contain a DOCTYPE declaration")

    parser.buffer_text = True
    parser.StartElementHandler, parser.EndElementHandler = start, end
    parser.CharacterDataHandler, parser.StartDoctypeDeclHandler = builder.data, refuse
    try:
        for offset in range(0, len(body), _PIECE_BYTES):
            count_before, piece = count, body[offset : offset + _PIECE_BYTES]
            parser.Parse(piece, False)
            if count == count_before and len(piece) == _PIECE_BYTES:
                raise malformed(f"has a tag or text of over {_PIECE_BYTES:,} bytes")
        parser.Parse(b"", True)
    except (expat.ExpatError, LookupError, ValueError) as error:  # the last two: unsupported encoding
        raise malformed(f"cannot be parsed: {error}") from None
    return builder.close()


def parse_document(body: bytes, *names: str) -> Element:
    """Parse an XML request body whose root element has one of these names. Raises S3Error."""
    if (document := parse(body)).tag not in names:
        raise malformed(f"is not a {names[0]}")
    return document


def children(parent: Element, *supported: str) -> dict[str, Element]:
    """Return the children of an element by name. Raises S3Error for text, or for a repeated or other child.

    A setting that was ignored would let a client rely on something that does not happen.
    """
    found: dict[str, Element] = {}
    for child in parent:
        if child.tag not in supported:
            raise S3Error("NotImplemented", f"{child.tag[:80]} in {parent.tag} is not supported")
        if found.setdefault(child.tag, child) is not child:
            raise malformed(f"has more than one {child.tag} in {parent.tag}")
    if supported and (parent.text or "").strip():
        raise malformed(f"has text instead of elements in {parent.tag}")
    return found


def required(parent: Element, name: str) -> Element:
    if (child := parent.find(name)) is None:
        raise malformed(f"has no {name} in {parent.tag}")
    return child


def choice(node: Element, values: Mapping[str, _Value]) -> _Value:
    """Return the value for an element's text. Raises S3Error if the text is not among the keys."""
    if (text := (node.text or "").strip()) not in values:
        raise malformed(f"must have {' or '.join(values)} as {node.tag}, got {text[:40]!r}")
    return values[text]
