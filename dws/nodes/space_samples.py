"""Samples a web server's free space, and keeps the samples in its data directory across restarts."""

import logging
from collections.abc import Callable
from pathlib import Path

import msgspec

from dws.webserver.space_trend import Sample, growth_bytes_s, is_due, with_sample

_log = logging.getLogger("dws.webserver")


class SpaceSamples:
    """The samples serve only a forecast, so an I/O error is logged and does not stop the server."""

    def __init__(self, directory: Path, free_bytes: Callable[[], int]) -> None:
        self._file = directory / "free-space.json"
        self._free_bytes = free_bytes
        self._samples: list[Sample] = []
        try:
            if self._file.exists():
                self._samples = msgspec.json.decode(self._file.read_bytes(), type=list[Sample])
        except (OSError, msgspec.DecodeError) as error:
            _log.warning("cannot read %s: %s; the forecast of free space starts again", self._file, error)
        self._growth_bytes_s = growth_bytes_s(self._samples)

    def poll(self, wall: float) -> float:
        """Take a sample if one is due. Return the bytes per second by which the free space shrinks."""
        if is_due(self._samples, wall):
            self._samples = with_sample(self._samples, Sample(wall, self._free_bytes()))
            self._growth_bytes_s = growth_bytes_s(self._samples)
            try:
                # No fsync, because this runs in the serving loop.
                self._file.write_bytes(msgspec.json.encode(self._samples))
            except OSError as error:
                _log.warning("cannot save the samples of free space in %s: %s", self._file, error)
        return self._growth_bytes_s
