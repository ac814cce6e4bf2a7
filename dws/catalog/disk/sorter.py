"""The external sort for a catalog's rows, with runs so long that one merge is usually enough."""

from pathlib import Path
from typing import Final

from dws.catalog.tables import Row
from dws.protocol.limits import MIB
from dws.runtime.spill import Sorter

_RUN_BYTES: Final = 16 * MIB
#: The memory of a row's Python objects, without their content.
_OBJECTS_BYTES: Final = 140
_RUNS_MAX: Final = 512


class DiskSorter(Sorter[Row]):
    """A RowSorter whose file is in `directory`. The file has no name, so a killed process leaves nothing."""

    def __init__(self, directory: Path) -> None:
        super().__init__(list[Row], tuple, directory=directory)
        self._run_size, self._merged_runs = _RUN_BYTES, _RUNS_MAX

    def _size_of(self, item: Row) -> int:
        return _OBJECTS_BYTES + len(item[0]) + len(item[1])
