"""The exceptions of the messaging patterns. Each lists the recent protocol events, oldest first."""

from collections.abc import Iterable


class PatternError(Exception):
    def __init__(self, text: str, history: Iterable[str] = ()) -> None:
        self.text = text
        self.history = tuple(history)
        lines = "".join(f"\n  {event}" for event in self.history)
        super().__init__(f"{text}\nrecent events, oldest first:{lines}" if lines else text)


class RemoteError(PatternError):
    """Raised when a message from a peer is malformed or violates the protocol.

    The receiver's state is unchanged and still usable, so the caller should count the error and continue.
    """


class LocalError(PatternError):
    """Raised when a program misuses the messaging patterns' API. This is a bug and should not be caught."""
