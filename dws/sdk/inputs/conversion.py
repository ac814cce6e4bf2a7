"""Converts a caller's value to an annotated type, or raises BadArgument with the argument's name.

Only conversions that keep the meaning are made: a generator becomes a list, a numpy integer an int, and 1 a
bool. Text is never parsed. A message never quotes a value of a wrong type, because it could be a secret.

msgspec converts the scalars and checks their limits. It cannot read a union of classes, such as `str | Path`,
so this module takes unions and collections apart itself.
"""

from collections.abc import Iterable, Mapping, Sequence, Set
from enum import EnumType
from math import isnan
from os import PathLike
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Protocol, Union, cast, get_args, get_origin

import msgspec

from dws.errors import BadArgument

_SCALARS: Final = (bool, int, float, str, bytes)
_COLLECTIONS: Final = (Iterable, Sequence, Set, list, tuple)
_USUAL_NAMES: Final = {
    NoneType: "None", PathLike: "path", Mapping: "dict", Iterable: "list", Sequence: "list",
}  # fmt: skip
#: The largest integer that a message can carry. msgspec cannot check a limit above 2**63 - 1.
_INT_MAX: Final = 2**64 - 1


def choices_of(annotation: object) -> tuple[Any, ...]:
    """Return the members of a union, or else the annotation alone."""
    return get_args(annotation) if get_origin(annotation) in (Union, UnionType) else (annotation,)


def converted(name: str, value: Any, annotation: object) -> Any:
    """Return `value` as the type `annotation`, which may have the limits of a `msgspec.Meta`."""
    if annotation is object or (type(value) is annotation and annotation is not float):
        return value
    expected = []
    for choice in choices_of(annotation):
        kind, parts = get_origin(choice) or choice, get_args(choice)
        kind = parts[0] if kind is Annotated else kind
        if kind in _SCALARS or isinstance(kind, EnumType):
            if (scalar := _scalar(name, value, kind)) is not None:
                return scalar if choice is kind else _within_limits(name, scalar, choice)
        elif kind in _COLLECTIONS:
            # Each character of a string would become an item.
            if isinstance(value, Iterable) and not isinstance(value, str | bytes):
                return _tuple(name, list(value), parts) if kind is tuple else _list(name, value, parts[0])
        elif kind is Mapping:
            if hasattr(value, "items"):
                return _mapping(name, value, *parts)
        elif _is_instance(value, kind):
            return value
        expected.append(_USUAL_NAMES.get(kind, kind.__name__))
    is_printed_version = name.endswith("version") and isinstance(value, str)
    advice = "; convert text with dws.parse_version" if is_printed_version else ""
    found = "None" if value is None else type(value).__name__
    raise BadArgument(f"{name}: expected {' or '.join(expected)}, not {found}{advice}")


def _scalar(name: str, value: Any, kind: type) -> object:
    """Return `value` as a `kind`, or None if it has another type."""
    if isinstance(value, str):
        # Messages cannot contain subclasses of str, and `str(value)` would return the name of an enum member.
        value = str.__str__(value)
    elif getattr(value, "ndim", None) == 0:
        value = value.tolist()  # a scalar of numpy
    if isinstance(value, float) and isnan(value):
        raise BadArgument(f"{name}: expected {kind.__name__}, not NaN")
    try:
        return msgspec.convert(value, kind, strict=isinstance(value, str), builtin_types=(bytes,))
    except msgspec.ValidationError:
        return None


def _within_limits(name: str, value: object, annotation: object) -> object:
    if isinstance(value, str) and not value.isascii() and value.encode(errors="replace").decode() != value:
        raise BadArgument(f"{name}: the text is not valid UTF-8")
    if isinstance(value, int) and value > _INT_MAX:
        raise BadArgument(f"{name}: expected at most {_INT_MAX:,}")
    try:
        return msgspec.convert(value, annotation)
    except msgspec.ValidationError as error:
        raise BadArgument(f"{name}: {str(error).lower().replace('`', '')}") from None


def _are_valid(values: Iterable[object], annotation: object) -> bool:
    """Return True if the types alone show that no value needs a conversion."""
    return annotation is object or (annotation is not float and {annotation}.issuperset(map(type, values)))


def _list(name: str, values: Iterable[object], item: object) -> list[object]:
    items = list(values)
    if _are_valid(items, item):
        return items
    return [converted(f"{name}[{index}]", it, item) for index, it in enumerate(items)]


def _tuple(name: str, items: list[object], fields: tuple[object, ...]) -> tuple[object, ...]:
    if len(items) != len(fields):
        raise BadArgument(f"{name}: expected {len(fields)} items, got {len(items):,}")
    return tuple(converted(f"{name}[{index}]", it, fields[index]) for index, it in enumerate(items))


def _mapping(name: str, mapping: Any, key: object, item: object) -> object:
    if key is item is object or (
        type(mapping) is dict and _are_valid(mapping, key) and _are_valid(mapping.values(), item)
    ):
        return mapping
    return {
        converted(f"a key of {name}", each, key): converted(f"{name}[{each!r:.200}]", it, item)
        for each, it in mapping.items()
    }


def _is_instance(value: object, kind: type) -> bool:
    if cast(type, Protocol) in kind.__bases__:
        # An implementation may leave out the methods that its program never reaches.
        methods = (it for it, member in vars(kind).items() if callable(member) and not it.startswith("_"))
        return any(hasattr(value, it) for it in methods)
    return isinstance(value, PathLike if kind is Path else kind)
