"""The error of a measurement that has no valid result."""


class DriverFailed(Exception):
    """A measurement has no valid result. The message says why."""
