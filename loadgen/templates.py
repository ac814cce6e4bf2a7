"""Text with `{name}` in it, filled from a row so that a value stays one value wherever it stands.

What lives here: finding the names, and escaping for URLs, forms, JSON and XML. What must not: where rows come
from (data_files), what a request is made of (http_requests).
"""

import codecs
import html
import json
import re
from collections.abc import Callable
from typing import Final
from urllib.parse import quote, quote_plus

Row = dict[str, str]
"""Name → value as JSON, so that a number keeps its digits and is told from a string."""

#: Booleans as pandas and spreadsheets write them, and their JSON form. A row keeps the original spelling,
#: because only a JSON value needs the conversion.
BOOLEANS: Final = {"True": "true", "TRUE": "true", "False": "false", "FALSE": "false"}

_NAME: Final = r"\w(?:[\w .-]*\w)?"
#: With two braces, too, as Postman and Artillery write it.
PLACEHOLDER: Final = re.compile(rf"(\{{\{{ ?{_NAME} ?\}}\}}|\{{{_NAME}\}})")
#: Stands for a media type where the text is a path with its query.
URL: Final = "url"
_FORM: Final = "application/x-www-form-urlencoded"
_BEGINNINGS: Final = (
    (re.compile(rb'\s*(?:\{\s*["}]|\[\s*[-\d"{\[\]])'), "application/json"),
    (re.compile(rb"[\w.%\[\]-]+="), _FORM),
    (re.compile(rb"\s*<\?xml"), "application/xml"),
)


def media_type_of(body: bytes) -> str:
    """What a body looks like; empty if like nothing that is known."""
    body = body.removeprefix(codecs.BOM_UTF8)
    return next((media_type for pattern, media_type in _BEGINNINGS if pattern.match(body)), "")


def names_in(text: str) -> list[str]:
    return [placeholder.strip("{ }") for placeholder in PLACEHOLDER.findall(text)]


def text_of(value: str) -> str:
    """A row's value as plain text."""
    return str(json.loads(value)) if value.startswith('"') else value


class Template:
    """Values in a text of an unknown media type, or of none, go in as they are."""

    def __init__(self, text: str, media_type: str = "") -> None:
        literals = PLACEHOLDER.split(text)[::2]
        self._end = literals.pop()
        self._parts: list[tuple[str, str, Callable[[str], str]]] = []
        quotes = 0
        for literal, name in zip(literals, names_in(text), strict=True):
            quotes += re.sub(r"\\.", "", literal).count('"')
            self._parts.append((literal, name, _escape(media_type, is_quoted=quotes % 2 == 1)))

    def fill(self, row: Row) -> bytes:
        text = "".join([literal + escape(row[name]) for literal, name, escape in self._parts])
        return (text + self._end).encode()


def _json(value: str) -> str:
    return BOOLEANS.get(value, value)


def _escape(media_type: str, *, is_quoted: bool) -> Callable[[str], str]:
    media_type = media_type.partition(";")[0].strip().lower()
    if media_type == URL:
        return lambda value: quote(text_of(value), safe="")
    if media_type == _FORM:
        return lambda value: quote_plus(text_of(value))
    if media_type.endswith("json"):
        return (lambda value: json.dumps(text_of(value), ensure_ascii=False)[1:-1]) if is_quoted else _json
    if media_type.endswith(("xml", "html")):
        return lambda value: html.escape(text_of(value))
    return text_of
