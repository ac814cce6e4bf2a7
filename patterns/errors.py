"""The exceptions that all patterns raise. Each carries the state machine's recent events, oldest first."""

from collections.abc import Iterable


class PatternError(Exception):
    def __init__(self, text: str, history: Iterable[str] = ()) -> None:
        self.text = text
        self.history = tuple(history)
        lines = "".join(f"\n  {event}" for event in self.history)
        super().__init__(f"{text}\nrecent events, oldest first:{lines}" if lines else text)


class RemoteError(PatternError):
    """The peer violated the protocol.

    The state machine is unchanged and still usable, so the I/O layer should count the error and continue.
    """


class LocalError(PatternError):
    """The caller misused the API. This is a bug in the calling program and should not be caught."""
