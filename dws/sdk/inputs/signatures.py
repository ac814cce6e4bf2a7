"""Decorators that check the arguments of public calls against their annotations, before anything is sent.

A function's annotations are read on its first call, so the decorators do not slow down a program's start.

Only conversions that keep the meaning are made: a generator becomes a list, a numpy integer an int, and 1 a
bool. Text is never parsed. A message never quotes a value of a wrong type, because it could be a secret.

msgspec converts the scalars and checks their limits. It cannot read a union of classes, such as `str | Path`,
so this module takes unions and collections apart itself.
"""

import sys
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence, Set
from enum import EnumType
from functools import wraps
from inspect import Parameter, iscoroutinefunction, isfunction, signature
from math import isnan
from os import PathLike
from pathlib import Path
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Final,
    NamedTuple,
    ParamSpec,
    Protocol,
    TypeVar,
    Union,
    cast,
    get_args,
    get_origin,
    get_type_hints,
)

import msgspec
from msgspec import Meta

from dws.errors import BadArgument
from dws.protocol import messages

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")
_Class = TypeVar("_Class", bound=type)

#: The types that replace the annotation of a `parameter` in all functions, or of one `function.parameter`.
_OVERRIDES: Final[dict[str, object]] = {
    # These have limits, mostly those of the message that carries them.
    "by": Annotated[str, Meta()],  # any valid UTF-8
    "conditions": Mapping[str, Annotated[int, Meta(ge=messages.ANY)]],
    "content_type": messages.ContentType,
    "copies": messages.Reserve.__annotations__["copies"],
    "if_version": Annotated[int, Meta(ge=0)],
    "server": messages.Name,
    "timeout_s": Annotated[float, Meta(ge=0)],
    "audit_log.since": Annotated[float, Meta(le=sys.maxsize)],
    "create_bucket.creator": messages.Text,
    "drain.number": messages.ServerNo,
    "forget.number": messages.ServerNo,
    "forget_front_end.name": messages.Name,
    "history.per_page": Annotated[int, Meta(le=sys.maxsize)],
    "node_stats.top": messages.NodeStats.__annotations__["top"],
    "pause.for_s": messages.Seconds,
    "pause.number": messages.ServerNo,
    "remove.timeout_s": messages.Seconds,
    "resume.number": messages.ServerNo,
    "revise.timeout_s": messages.Seconds,
    "set_retention.mode": messages.Text,
    "undo.max_changes": Annotated[int, Meta(ge=0)],
    # The method checks these further. Puts may share large tables, of which each reads a few entries.
    "download.target": object,
    "put.content_types": Mapping[object, object],
    "put.extras": Mapping[str, object],
    "put.modified": Mapping[object, object],
    "put.pages": Mapping[str, object],
}
_SCALARS: Final = (bool, int, float, str, bytes)
_COLLECTIONS: Final = (Iterable, Sequence, Set, list, tuple)
_USUAL_NAMES: Final = {
    NoneType: "None", PathLike: "path", Mapping: "dict", Iterable: "list", Sequence: "list",
}  # fmt: skip
#: The largest integer that a message can carry. msgspec cannot check a limit above 2**63 - 1.
_INT_MAX: Final = 2**64 - 1


def checked(function: Callable[_Arguments, _Result]) -> Callable[_Arguments, _Result]:
    """Make a function convert its arguments to their annotated types, or raise BadArgument."""
    call = _CheckedCall(function).call

    def blocking(*arguments: object, **options: object) -> object:
        return call(arguments, options)

    async def awaiting(*arguments: object, **options: object) -> object:
        return await cast("Awaitable[object]", call(arguments, options))

    wrapper = wraps(function)(awaiting if iscoroutinefunction(function) else blocking)
    return cast("Callable[_Arguments, _Result]", wrapper)


def checked_methods(owner: _Class) -> _Class:
    """Apply `checked` to a class's own constructor and to all its public methods, also inherited ones."""
    members = {name: it for base in reversed(owner.__mro__) for name, it in vars(base).items()}
    for name, member in members.items():
        if name.startswith("_") and not (name == "__init__" and name in vars(owner)):
            continue
        if isinstance(member, classmethod):
            setattr(owner, name, classmethod(checked(member.__func__)))
        elif isfunction(member):
            setattr(owner, name, checked(member))
    return owner


class _ParameterCheck(NamedTuple):
    name: str
    annotation: object
    default: object
    exact_types: frozenset[object]
    """The types whose values need neither a check nor a conversion."""

    def convert(self, value: object) -> object:
        return value if value is self.default else converted(self.name, value, self.annotation)


class _CheckedCall:
    def __init__(self, function: Callable[..., object]) -> None:
        self._function = function
        # In Python 3.11, `cached_property` has a lock, which a fork could leave locked.
        self._checks: dict[int | str, _ParameterCheck] | None = None

    def _read_signature(self) -> dict[int | str, _ParameterCheck]:
        """Return the check of each parameter by its name, and also by its position if it has one."""
        function = self._function
        annotations = get_type_hints(function, include_extras=True)
        checks: dict[int | str, _ParameterCheck] = {}
        for position, (name, parameter) in enumerate(signature(function).parameters.items()):
            if name in annotations and parameter.kind is not Parameter.VAR_KEYWORD:
                annotation = _OVERRIDES.get(f"{function.__name__}.{name}") or _OVERRIDES.get(name)
                annotation = annotation or annotations[name]
                exact_types = frozenset(choices_of(annotation)) - {float}  # a float may be NaN
                checks[name] = _ParameterCheck(name, annotation, parameter.default, exact_types)
                if parameter.kind is not Parameter.KEYWORD_ONLY:
                    checks[position] = checks[name]
        return checks

    def call(self, arguments: tuple[object, ...], options: dict[str, object]) -> object:
        if self._checks is None:
            self._checks = self._read_signature()
        # An unknown argument is passed on, so that Python reports it as usual.
        checks, positional = self._checks, list(arguments)
        for position, value in enumerate(arguments):
            if (check := checks.get(position)) and type(value) not in check.exact_types:
                positional[position] = check.convert(value)
        for name, value in options.items():
            if (check := checks.get(name)) and type(value) not in check.exact_types:
                options[name] = check.convert(value)
        return self._function(*positional, **options)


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
