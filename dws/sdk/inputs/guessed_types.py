"""Tells a content type that dws guessed from one that the uploader declared, where it can run scripts.

Both are stored in the same field. A type counts as guessed if the page's name implies it, unless the page's
metadata says otherwise.
"""

from typing import Final

from dws.protocol.messages import Record
from dws.protocol.names import is_content_type
from dws.sdk.inputs.content_types import SCRIPTABLE_TYPES, UNKNOWN_TYPE, content_type

#: The metadata key that repeats a declared type which could be taken for a guess. Without it, UNKNOWN_TYPE
#: only means "unknown". An empty value says that no type was declared.
DECLARED_TYPE: Final = "content-type"


def page_type(record: Record) -> str:
    """Return a page's content type as uploaded, or else the type implied by its name."""
    kind = record.content_type
    # The stored type is untrusted. Ignore a value that could inject a header line.
    if not kind or not is_content_type(kind) or (kind == UNKNOWN_TYPE and DECLARED_TYPE not in record.extra):
        return content_type(record.name)
    return kind


def is_scriptable_guess(record: Record) -> bool:
    """Return True if a browser would run a page's scripts only because dws guessed its type."""
    if (kind := page_type(record)) not in SCRIPTABLE_TYPES:
        return False
    declared = record.extra.get(DECLARED_TYPE)
    return kind == content_type(record.name) if declared is None else kind != declared


def declaration(kind: str) -> dict[str, str]:
    """Return the metadata to store with a page whose uploader declared this type."""
    return {DECLARED_TYPE: kind} if kind in SCRIPTABLE_TYPES else {}


def declaration_for_copy(source: Record) -> dict[str, str]:
    """Return the metadata that keeps a type guessed, or declared, in a copy with another name."""
    if source.content_type not in SCRIPTABLE_TYPES:
        return {}
    return {DECLARED_TYPE: "" if is_scriptable_guess(source) else source.content_type}
