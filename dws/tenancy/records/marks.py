"""The mark with which a record of any kind remembers the file of `dws apply` that declared it.

The mark is an entry of the page's metadata beside the record's document, so no record type needs a field.
"""

from typing import Final

import msgspec
from msgspec import Struct

from dws.tenancy.records.kind import Extra

_ENTRY: Final = "declared"


class Mark(Struct, frozen=True, omit_defaults=True):
    """Who declared a record. `Mark()` stands for a record that no file declares.

    Attributes:
        file: The `name` in the file.
        keys: Those of the file's keys that have no effect unless a file sets them, such as `lifecycle`.
        secret: A salted hash of the record's secret, by which the next run sees that a variable has changed.
        variables: The variables that have provided the secrets, as KEY=NAME. 0.8.0 did not store them.
    """

    file: str = ""
    keys: tuple[str, ...] = ()
    secret: bytes = b""
    variables: tuple[str, ...] = ()


def mark_in(extra: Extra) -> Mark:
    """Return the mark in a page's metadata. An unreadable one counts as none."""
    try:
        return msgspec.json.decode(extra[_ENTRY], type=Mark) if _ENTRY in extra else Mark()
    except msgspec.DecodeError:
        return Mark()


def with_mark(extra: Extra, mark: Mark) -> Extra:
    """Return a page's metadata with another mark."""
    others = {entry: text for entry, text in extra.items() if entry != _ENTRY}
    return others | {_ENTRY: msgspec.json.encode(mark).decode()} if mark.file else others
