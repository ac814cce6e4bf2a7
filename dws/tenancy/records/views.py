"""The generic parts of the records' JSON views, which the command line and the console share.

A view depends only on its record, and never contains a secret, even an encrypted or hashed one. Scripts read
the keys of a view, so a released key keeps its name and its meaning.
"""

from collections.abc import Mapping

from msgspec import Struct, to_builtins
from msgspec.structs import asdict


def default_view(record: Struct) -> dict[str, object]:
    """Return a record's fields, except `removed_at` and every field that contains bytes.

    Encrypted secrets and hashes are normally bytes. A kind that stores one as text needs its own view.
    """
    fields = to_builtins(asdict(record), builtin_types=(bytes,))
    return {name: value for name, value in fields.items() if name != "removed_at" and not _has_bytes(value)}


def _has_bytes(value: object) -> bool:
    if isinstance(value, dict):
        value = list(value.items())
    return any(map(_has_bytes, value)) if isinstance(value, list | tuple) else isinstance(value, bytes)


def selected(view: Mapping[str, object], *keys: str) -> dict[str, object]:
    """Return the part of a view that has these keys."""
    return {key: view[key] for key in keys}
