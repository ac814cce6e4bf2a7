"""Effects shared by all node types. An effect is a value that describes I/O for the I/O layer to perform.

A state machine returns its effects in the order in which they must happen. The I/O layer performs each one
and reports the result as an event, never as a return value.
"""

from msgspec import Struct


class Effect(Struct, gc=False):
    pass


class Answer(Effect):
    """A state machine's instruction to the I/O layer: send `message` as the only reply to request `token`."""

    token: int
    message: object


class Log(Effect):
    """An instruction to write one log line. `level` is 'info', 'warning' or 'error'."""

    level: str
    text: str


class Purpose(Struct, frozen=True, gc=False, array_like=True, tag=True):
    """Base class of the context objects that a node's logic attaches to its asynchronous I/O requests.

    The object comes back with the result, and its class decides which handler runs. Define each subclass next
    to its handler. All fields must be serializable, because debug recordings hash every I/O request.
    """


Effects = list[Effect]
