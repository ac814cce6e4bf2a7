"""What a message carries: bytes as they are, and plain values as JSON.

What lives here: calls, with their arguments, and what comes of them, as frames. What must not: sockets, and
which call means what.

A value comes out as `json` gives it back: a tuple as a list, a dictionary's keys as text. bytes, bytearray
and memoryview come out as bytes, but only as an argument or a result of their own, not within a list.

Frame: one part after the other, each a byte that tells its kind (b: bytes, j: JSON), a u32 length and the
content. A call: the method's name; the names of its keyword arguments; the arguments. An outcome: "value" and
the value, or "error", the exception's class and its text.
"""

import json
import struct
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

from patterns.errors import RemoteError

if TYPE_CHECKING:
    # Checkers know defaults; Python itself does from 3.13 on.
    Value = TypeVar("Value", default=Any)
else:
    Value = TypeVar("Value")

#: The most that one message has, its frame included: larger things are sent in parts.
MESSAGE_MAX_BYTES: Final = 16 << 20
#: What the frames around calls and outcomes may add to them.
FRAMES_MAX_BYTES: Final = 1024

_PART: Final = struct.Struct(">cI")
_BYTES: Final = b"b"
_JSON: Final = b"j"


class HandlerError(Exception):
    """What was asked for raised an exception, at the other side.

    kind: the exception's class, by name; text: what it said.
    """

    def __init__(self, kind: str, text: str) -> None:
        super().__init__(kind, text)
        self.kind = kind
        self.text = text

    def __str__(self) -> str:
        return f"{self.kind}: {self.text}" if self.text else self.kind


class GiveUp(Exception):
    """For a task to raise when no further try can succeed: its job ends with a HandlerError of this kind."""


class Call(NamedTuple):
    method: str
    arguments: list[Any]
    keywords: dict[str, Any]


def pack(values: Iterable[object]) -> bytes:
    """TypeError for a value that is neither bytes nor plain; ValueError over MESSAGE_MAX_BYTES."""
    parts: list[bytes] = []
    for value in values:
        if isinstance(value, bytes | bytearray | memoryview):
            kind, content = _BYTES, bytes(value)
        else:
            try:
                kind, content = _JSON, json.dumps(value, separators=(",", ":")).encode()
            except (TypeError, ValueError, RecursionError) as error:
                raise TypeError(f"wanted bytes or what json takes, not {value!r:.80}: {error}") from None
        parts += (_PART.pack(kind, len(content)), content)
    frame = b"".join(parts)
    if len(frame) > MESSAGE_MAX_BYTES:
        raise ValueError(f"{len(frame):,} bytes are more than one message has, {MESSAGE_MAX_BYTES:,}")
    return frame


def unpack(frame: bytes | memoryview) -> list[Any]:
    """RemoteError if it is no such frame."""
    values: list[Any] = []
    view, at = memoryview(frame), 0
    try:
        while at < len(view):
            kind, size = _PART.unpack_from(view, at)
            at += _PART.size
            content = bytes(view[at : at + size])
            if len(content) != size or kind not in (_BYTES, _JSON):
                raise RemoteError("a value that is cut off, or of no known kind")
            values.append(content if kind == _BYTES else json.loads(content))
            at += size
    except (struct.error, ValueError, RecursionError) as error:
        raise RemoteError(f"no values: {error}") from error
    return values


def pack_call(method: object, arguments: Sequence[object], keywords: Mapping[str, object]) -> bytes:
    """method: a name, or a function, which stands for its name."""
    if callable(method) and (name := getattr(method, "__name__", "")).isidentifier():
        method = name
    if not isinstance(method, str) or not method:
        raise TypeError(f"wanted a name first, not {method!r:.80}")
    return pack([method, list(keywords), *arguments, *keywords.values()])


def unpack_call(frame: bytes | memoryview) -> Call:
    match unpack(frame):
        case [str(method), list(names), *values] if len(names) <= len(values) and all(
            isinstance(name, str) for name in names
        ):
            first = len(values) - len(names)
            return Call(method, values[:first], dict(zip(names, values[first:], strict=True)))
    raise RemoteError("values that are no call")


def method_of(call: bytes) -> str:
    """The name alone, however large the arguments are."""
    size = _PART.unpack_from(call)[1] if len(call) >= _PART.size else 0
    match unpack(call[: _PART.size + size]):
        case [str(method)]:
            return method
    raise RemoteError("values that are no call")


def pack_value(value: object) -> bytes:
    return pack(["value", value])


def pack_error(error: BaseException) -> bytes:
    kind = GiveUp if isinstance(error, GiveUp) else type(error)
    # Cut, since it must fit whatever it says.
    return pack(["error", kind.__name__, str(error)[:10_000]])


def is_error(outcome: bytes | memoryview) -> bool:
    return unpack(outcome)[:1] == ["error"]


def is_given_up(outcome: bytes) -> bool:
    return unpack(outcome)[:2] == ["error", GiveUp.__name__]


def unpack_outcome(frame: bytes | memoryview) -> Any:
    """The value, or HandlerError, raised."""
    match unpack(frame):
        case ["value", value]:
            return value
        case ["error", str(kind), str(text)]:
            raise HandlerError(kind, text)
    raise RemoteError("values that are no outcome")
