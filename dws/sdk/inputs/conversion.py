"""Converts a caller's value to an annotated type, or raises BadArgument with the argument's name.

Only conversions that keep the meaning are made: a generator becomes a list, a numpy integer an int, and 1 a
bool. Text is never parsed. A message never quotes a value of a wrong type, because it could be a secret.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from enum import Enum
from functools import partial
from math import inf, isnan
from numbers import Number
from os import PathLike
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Final, Protocol, SupportsFloat, SupportsIndex, Union, cast, get_args, get_origin

from msgspec import Meta

from dws.errors import BadArgument

#: The result of a conversion function for a value of another type.
_WRONG_TYPE: Final = object()
#: A larger float may have lost digits, so it could select another version of a page.
_EXACT_FLOAT_MAX: Final = 2**53 - 1


class Converter:
    """The conversion to one type.

    Attributes:
        expected: The type in words, for error messages.
        attempt: Takes the argument's name and value, and returns the converted value or `_WRONG_TYPE`.
        exact_types: The types whose values need neither a check nor a conversion.
    """

    def __init__(self, expected: str, attempt: Callable[[str, object], object], *exact_types: type) -> None:
        self.expected = expected
        self.attempt = attempt
        self.exact_types = frozenset(exact_types)

    def convert(self, name: str, value: object) -> object:
        if type(value) in self.exact_types:
            return value
        if (converted := self.attempt(name, value)) is _WRONG_TYPE:
            found = "None" if value is None else type(value).__name__
            is_printed_version = name.endswith("version") and isinstance(value, str)
            advice = "; convert text with dws.parse_version" if is_printed_version else ""
            raise BadArgument(f"{name}: expected {self.expected}, not {found}{advice}")
        return converted

    def keeps_all(self, values: Iterable[object]) -> bool:
        """Return True if the types alone show that all values are valid as they are."""
        return self is _ANYTHING or self.exact_types.issuperset(map(type, values))


def converter_for(annotation: object) -> Converter:
    """Return the converter for a type annotation, which may have the limits of a `msgspec.Meta`."""
    kind: object = get_origin(annotation) or annotation
    parts = get_args(annotation)
    if kind in _SIMPLE:
        return _SIMPLE[kind]
    if kind is Annotated:
        base = converter_for(parts[0])
        return Converter(base.expected, partial(_within_limits, base, parts[1]))
    if kind in (Union, UnionType):
        choices = [converter_for(it) for it in parts]
        exact_types = (it for choice in choices for it in choice.exact_types)
        return Converter(" or ".join(it.expected for it in choices), partial(_one_of, choices), *exact_types)
    if kind in (Iterable, Sequence, Set, list):
        return Converter("a list or another collection", partial(_list, converter_for(parts[0])))
    if kind is tuple:
        return Converter(f"a tuple of {len(parts)} items", partial(_tuple, [*map(converter_for, parts)]))
    if kind is Mapping:
        return Converter("a mapping", partial(_mapping, converter_for(parts[0]), converter_for(parts[1])))
    assert isinstance(kind, type), f"unsupported annotation: {annotation}"
    if issubclass(kind, Enum):
        return Converter(f"a {kind.__name__}", partial(_member, kind), kind)
    return Converter(f"an instance of {kind.__name__}", partial(_instance, kind), kind)


def _str(name: str, value: object) -> object:
    # Messages cannot contain subclasses of str, and `str(value)` would return the name of an enum member.
    return str.__str__(value) if isinstance(value, str) else _WRONG_TYPE


def _bytes(name: str, value: object) -> object:
    return bytes(value) if isinstance(value, bytes | bytearray | memoryview) else _WRONG_TYPE


def _bool(name: str, value: object) -> object:
    # numpy's bool is not a Number, but it has no dimensions.
    is_scalar = isinstance(value, Number) or getattr(value, "ndim", None) == 0
    return bool(value) if is_scalar and value in (0, 1) else _WRONG_TYPE


def _number(name: str, value: object) -> object:
    if type(value) is not float:
        if isinstance(value, bool) or not (isinstance(value, Number) and isinstance(value, SupportsFloat)):
            return _WRONG_TYPE
        if isinstance(value, SupportsIndex):
            return int(value)
    if isnan(value):
        raise BadArgument(f"{name}: expected a number, got NaN")
    return float(value)


def _int(name: str, value: object) -> object:
    if isinstance(value, SupportsIndex) and not isinstance(value, bool) and not getattr(value, "ndim", 0):
        return int(value)
    number = _number(name, value)
    if isinstance(number, float) and number.is_integer() and abs(number) <= _EXACT_FLOAT_MAX:
        return int(number)
    return _WRONG_TYPE


def _within_limits(base: Converter, limits: Meta, name: str, value: object) -> object:
    if type(value) not in base.exact_types:
        value = base.attempt(name, value)
    if isinstance(value, str):
        shortest, longest = limits.min_length or 0, limits.max_length or inf
        if not shortest <= len(value) <= longest:
            raise BadArgument(f"{name}: expected {shortest} to {longest:,} characters, got {len(value):,}")
        if not value.isascii() and value.encode(errors="replace").decode() != value:
            raise BadArgument(f"{name}: the text is not valid UTF-8")
    elif isinstance(value, int | float):
        if limits.ge is not None and value < limits.ge:
            raise BadArgument(f"{name}: expected at least {limits.ge:,}, got {value:,}")
        if limits.le is not None and value > limits.le:
            raise BadArgument(f"{name}: expected at most {limits.le:,}, got {value:,}")
    return value


def _one_of(choices: list[Converter], name: str, value: object) -> object:
    for choice in choices:
        if (converted := choice.attempt(name, value)) is not _WRONG_TYPE:
            return converted
    return _WRONG_TYPE


def _list(item: Converter, name: str, value: object) -> object:
    if not isinstance(value, list):
        # Each character of a string would become an item.
        if not isinstance(value, Iterable) or isinstance(value, str | bytes):
            return _WRONG_TYPE
        value = list(value)
    if item.keeps_all(value):
        return value
    return [item.convert(f"{name}[{index}]", it) for index, it in enumerate(value)]


def _tuple(fields: list[Converter], name: str, value: object) -> object:
    if not isinstance(items := _list(_ANYTHING, name, value), list):
        return _WRONG_TYPE
    if len(items) != len(fields):
        raise BadArgument(f"{name}: expected {len(fields)} items, got {len(items):,}")
    return tuple([fields[index].convert(f"{name}[{index}]", it) for index, it in enumerate(items)])


def _mapping(key: Converter, item: Converter, name: str, value: object) -> object:
    if not hasattr(value, "items"):
        return _WRONG_TYPE
    if key is item is _ANYTHING:
        return value
    if type(value) is dict and key.keeps_all(value) and item.keeps_all(value.values()):
        return value
    return {
        key.convert(f"a key of {name}", each): item.convert(f"{name}[{each!r:.200}]", it)
        for each, it in value.items()
    }


def _member(kind: type[Enum], name: str, value: object) -> object:
    if not (isinstance(value, str) and issubclass(kind, str)):
        return _WRONG_TYPE
    if value not in list(kind):
        raise BadArgument(f"{name}: expected one of {', '.join(kind)}, got {value[:80]!r}")
    return kind(value)


def _instance(kind: type, name: str, value: object) -> object:
    if cast(type, Protocol) in kind.__bases__:
        # An implementation may leave out the methods that its program never reaches.
        methods = (it for it, member in vars(kind).items() if callable(member) and not it.startswith("_"))
        return value if any(hasattr(value, it) for it in methods) else _WRONG_TYPE
    return value if isinstance(value, kind) else _WRONG_TYPE


_ANYTHING: Final = Converter("anything", lambda name, value: value)
_PATH: Final = Converter("a path", partial(_instance, PathLike), type(Path()))
_SIMPLE: Final[dict[object, Converter]] = {
    object: _ANYTHING,
    NoneType: Converter("None", partial(_instance, NoneType), NoneType),
    str: Converter("a str", _str, str),
    bytes: Converter("bytes", _bytes, bytes),
    bool: Converter("a bool", _bool, bool),
    int: Converter("an int", _int, int),
    float: Converter("a number", _number, int),
    Path: _PATH,
    PathLike: _PATH,
    Callable: Converter("a function", lambda name, value: value if callable(value) else _WRONG_TYPE),
}
