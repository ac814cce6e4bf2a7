"""What any machine of a node asks its shell to do; the rest is in each role's own effects.py.

What lives here: effects as plain values. What must not: doing them. A machine
appends effects in the order in which they must happen; the shell carries each
out and reports back by an event, never by a return value.
"""

from msgspec import Struct


class Effect(Struct, gc=False):
    pass


class Answer(Effect):
    """Send the one reply that this token is owed."""

    token: int
    message: object


class Log(Effect):
    """One line for the operator: level is 'info', 'warning' or 'error'."""

    level: str
    text: str


class Purpose(Struct, frozen=True, gc=False, array_like=True, tag=True):
    """What an effect is for: it comes back with the answer, and its type says which part takes that.

    Each is defined beside the code that asks. A recording holds a digest of all effects, so a
    purpose is encoded with its class's name, and has only fields that can be encoded."""


Effects = list[Effect]
