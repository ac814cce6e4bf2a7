"""The refusal to replace a stored document that has fields of a later release.

Each writer stores its version with the document. An unknown field counts only if that version is later than
this one, so a field that an earlier release has left behind never causes a refusal.
"""

from typing import Final

import msgspec
from msgspec import Struct

from dws import __version__
from dws.errors import ErrorReason, Refused
from dws.primitives.versions import is_later_release

#: The field of a document, or the metadata entry of a record, that has the version of its last writer.
WRITER: Final = "written-by"


def old_writer_refusal(what: str, writer: str) -> Refused:
    text = f"{what} has settings of dws {writer:.40}, which dws {__version__} would drop"
    return Refused(f"{text}; upgrade this client or host", reason=ErrorReason.OLD_CLIENT)


def has_unknown_fields(stored: object, kind: type[Struct]) -> bool:
    """Return True if a structure cannot hold all of a decoded JSON document."""
    try:
        return _is_incomplete(msgspec.convert(stored, kind), stored)
    except msgspec.ValidationError:
        return True


def _is_incomplete(seen: object, stored: object) -> bool:
    if isinstance(seen, Struct) and isinstance(stored, dict | list):
        values = msgspec.structs.astuple(seen)
        names = seen.__struct_encode_fields__ if isinstance(stored, dict) else range(len(values))
        known = dict(zip(names, values, strict=True))
        # If a structure stores its defaults too, an unknown field counts only if its value is not empty.
        omits_defaults = seen.__struct_config__.omit_defaults
        return any(
            _is_incomplete(known[name], value) if name in known else omits_defaults or bool(value)
            for name, value in (stored.items() if isinstance(stored, dict) else enumerate(stored))
        )
    if isinstance(seen, dict) and isinstance(stored, dict):
        return any(map(_is_incomplete, seen.values(), stored.values()))
    if isinstance(seen, list | tuple) and isinstance(stored, list):
        return any(map(_is_incomplete, seen, stored))
    return False


def rewritten_json(what: str, stored: bytes, record: Struct) -> bytes:
    """Encode a record that replaces the valid JSON object `stored`, which is empty for a new record.

    Raises Refused if that would drop fields of a later release.
    """
    before = msgspec.json.decode(stored or b"{}")
    if is_later_release(writer := str(before.pop(WRITER, ""))) and has_unknown_fields(before, type(record)):
        raise old_writer_refusal(what, writer)
    return msgspec.json.encode(msgspec.to_builtins(record) | {WRITER: __version__})
