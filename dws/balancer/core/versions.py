"""The source of page version numbers."""

from dws.protocol.limits import COUNTER_BITS
from dws.protocol.names import make_version


class VersionCounter:
    """Assigns increasing versions. `epoch` differs for each run of a balancer, so none is assigned twice.

    A cluster that is recovered from a backup repeats the epochs of the lost one, and cannot know which
    versions that one assigned. Each run therefore starts at a point that its random 63-bit `nonce` selects,
    in the lower half of the counter's range.
    """

    def __init__(self, epoch: int, nonce: int = 0) -> None:
        self._epoch = epoch
        self._counter = nonce >> (64 - COUNTER_BITS)

    @property
    def newest(self) -> int:
        """The version that was most recently assigned."""
        return make_version(self._epoch, self._counter)

    def next(self) -> int:
        self._counter += 1
        if self._counter >= 1 << COUNTER_BITS:
            raise OverflowError("page version numbers are exhausted: restart the balancer to get a new range")
        return make_version(self._epoch, self._counter)
