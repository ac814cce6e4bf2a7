"""Effects shared by all node types. An effect is a value that describes I/O for the I/O layer to perform.

A state machine returns its effects in the order in which they must happen. The I/O layer performs each one
and reports the result as an event, never as a return value.
"""

from msgspec import Struct


class Effect(Struct, gc=False):
    pass


class Answer(Effect):
    """An instruction to reply to the pending request identified by `token`. Each request gets one reply."""

    token: int
    message: object


class Log(Effect):
    """An instruction to write one log line. `level` is 'info', 'warning' or 'error'."""

    level: str
    text: str


class Purpose(Struct, frozen=True, gc=False, array_like=True, tag=True):
    """Base class of the labels that a state machine attaches to its I/O requests. The label comes back with
    the result and selects the handler.

    Each subclass is defined next to the code that uses it. Debug recordings store a hash of all I/O requests,
    so a label is encoded with its class name and all its fields must be encodable.
    """


Effects = list[Effect]
