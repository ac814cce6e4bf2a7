"""Effects shared by all node types. An effect is a value that describes I/O for the I/O layer to perform.

A state machine returns its effects in the order in which they must happen. The I/O layer performs each one
and reports the result as an event, never as a return value.
"""

from msgspec import Struct


class Effect(Struct, gc=False):
    pass


class Answer(Effect):
    """An effect that sends the reply to the pending request identified by `token`. Each request gets one."""

    token: int
    message: object


class Log(Effect):
    """An effect that writes one log line. `level` is 'info', 'warning' or 'error'."""

    level: str
    text: str


class Purpose(Struct, frozen=True, gc=False, array_like=True, tag=True):
    """A tag that is attached to an effect and returned with its result. Its type selects the handler.

    Each subclass is defined next to the code that uses it. Recordings store a digest of all effects, so a tag
    is encoded with its class name and all its fields must be encodable.
    """


Effects = list[Effect]
