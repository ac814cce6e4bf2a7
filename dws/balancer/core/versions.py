"""The source of page version numbers."""

from dws.protocol.limits import COUNTER_BITS
from dws.protocol.names import make_version


class VersionCounter:
    """Assigns increasing versions. `epoch` differs for each run of a balancer, so none is assigned twice."""

    def __init__(self, epoch: int) -> None:
        self._epoch = epoch
        self._counter = 0

    @property
    def newest(self) -> int:
        """The version that was most recently assigned."""
        return make_version(self._epoch, self._counter)

    def next(self) -> int:
        self._counter += 1
        if self._counter >= 1 << COUNTER_BITS:
            raise OverflowError("page version numbers are exhausted: restart the balancer to get a new range")
        return make_version(self._epoch, self._counter)
