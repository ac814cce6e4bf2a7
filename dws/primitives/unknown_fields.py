"""A three-way merge of JSON values, which keeps the fields that a writer does not know.

`stored` is the existing value, `seen` is the part of it that the writer understands, and `written` is the
writer's new value. A field that is in `seen` but not in `written` was turned off on purpose. An object that
the writer removes, or replaces by a different one, takes its unknown fields with it.
"""

from typing import Any, Final

import msgspec
from msgspec import Struct

from dws.errors import ErrorReason, Refused

Fields = dict[str, Any]

#: Two objects that differ in one of these fields are different things, such as two keys of the same name.
_IDENTIFYING: Final = ("id", "digest", "created_at", "started_at", "not_before")


def old_writer_refusal(what: str) -> Refused:
    text = f"this change would drop {what}, which a newer dws has stored; upgrade this client or gateway"
    return Refused(text, reason=ErrorReason.OLD_CLIENT)


def seen_by(kind: type[Struct], stored: Fields) -> Fields:
    """Return the part of `stored` that a structure has fields for. Raises ValidationError."""
    return msgspec.json.decode(msgspec.json.encode(msgspec.convert(stored, kind)), type=Fields)


def rewritten_json(stored: bytes, record: Struct) -> bytes:
    """Encode a record with the unknown fields of its valid `stored` form. That is empty for a new record."""
    encoded = msgspec.json.encode(record)
    if not stored:
        return encoded
    before = msgspec.json.decode(stored)
    return msgspec.json.encode(merged(before, seen_by(type(record), before), msgspec.json.decode(encoded)))


def merged(stored: Any, seen: Any, written: Any, *, by_position: bool = False) -> Any:
    """Return `written` with the unknown fields of `stored`. Raise Refused if their place is unclear.

    Args:
        by_position: True if the writer has not added, removed or moved any item of a list.
    """
    if stored == seen:
        return written
    if isinstance(stored, dict) and isinstance(written, dict) and False not in _agreement(stored, written):
        return merged_fields(stored, seen or {}, written, by_position=by_position)
    if not all(isinstance(it, list) for it in (stored, seen, written)):
        return written
    if not by_position and all(isinstance(it, dict) for it in (*stored, *written)):
        return _merged_items(list(zip(stored, seen, strict=False)), written)
    # A structure that is encoded as an array has its newer fields at the end.
    items = [merged(*it, by_position=by_position) for it in zip(stored, seen, written, strict=False)]
    return items + written[len(items) :] + stored[max(len(seen), len(written)) :]


def merged_fields(stored: Fields, seen: Fields, written: Fields, *, by_position: bool = False) -> Fields:
    """Merge two objects like `merged`, even if their identifying fields differ."""
    known = {
        name: merged(stored.get(name), seen.get(name), value, by_position=by_position)
        for name, value in written.items()
    }
    return known | {name: value for name, value in stored.items() if name not in seen and name not in known}


def _merged_items(unmatched: list[tuple[Fields, Fields]], written: list[Fields]) -> list[Fields]:
    """Merge each written item with the (stored, seen) pair that has the same value or the same identity."""
    items, has_new_item = [], False
    for item in written:
        matches = [it for it in unmatched if it[1] == item]
        matches += [it for it in unmatched if _agreement(it[1], item) == {True}]
        if matches:
            unmatched.remove(matches[0])
            items.append(merged(*matches[0], item))
        else:
            items.append(item)
            has_new_item = True
    for stored, seen in unmatched:
        # Without an identity, a changed item looks like one removed item and one new item.
        if has_new_item and not any(map(seen.get, _IDENTIFYING)) and merged(stored, seen, seen) != seen:
            raise old_writer_refusal(f"a part of {msgspec.json.encode(stored).decode():.200}")
    return items


def _agreement(first: Fields, second: Fields) -> set[bool]:
    """Return the results of comparing the identifying fields that both objects have."""
    return {first[name] == second[name] for name in _IDENTIFYING if first.get(name) and second.get(name)}
