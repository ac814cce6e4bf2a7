"""The outcome of a measurement's load: its failures and CPU time, or an error."""

from msgspec import Struct


class DriverFailed(Exception):
    """A measurement has no valid result. The message says why."""


class Measured(Struct, kw_only=True):
    """The details of one measurement.

    cpu: the CPU seconds of each process for a million requests.
    bad: the number of requests that failed. `problem` describes them.
    """

    cpu: dict[str, float] = {}
    bad: int = 0
    problem: str = ""
