"""Decorators that check the arguments of public calls against their annotations, before anything is sent.

A function's annotations are read on its first call, so the decorators do not slow down a program's start.
"""

import sys
from collections.abc import Awaitable, Callable, Mapping
from functools import wraps
from inspect import Parameter, iscoroutinefunction, isfunction, signature
from typing import Annotated, Final, NamedTuple, ParamSpec, TypeVar, cast, get_type_hints

from msgspec import Meta

from dws.protocol import messages
from dws.sdk.inputs.conversion import choices_of, converted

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
