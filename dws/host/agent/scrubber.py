"""Checks and repairs the small files of a host, and collects the repairs that its nodes have recorded."""

import os
import time
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from dws.auth.keys import ClusterKeys, key_source
from dws.host.agent.output import FailureLog
from dws.host.directory import HostDirectory
from dws.host.disks import label_file
from dws.host.report import RepairReport
from dws.primitives.stored_times import credible
from dws.runtime.files.checked_files import SourceFile, evict_from_cache
from dws.stores.repairs import recorded_repairs, report_repair

#: How often the files are read from the disk instead of the page cache.
_FROM_DISK_S: Final = 600.0
#: How long `dws doctor` shows a repair.
_REPORTED_S: Final = 30 * 86_400.0


class Scrubber:
    """Checks the files in a host directory that the caller has locked. A failed check is only logged."""

    def __init__(self, directory: HostDirectory) -> None:
        self._directory = directory
        self._failures = defaultdict[Path, FailureLog](lambda: FailureLog("check a file of this host"))
        self._evict_at = 0.0

    def scrub(self, disks: Sequence[Path] = ()) -> None:
        """Repair each file from its second copy. Add a checksum and a copy to files of older releases."""
        if is_eviction_due := time.monotonic() >= self._evict_at:
            self._evict_at = time.monotonic() + _FROM_DISK_S
        documents = map(SourceFile, self._directory.documents)
        for file in (key_source(self._directory.keys), *documents, *map(label_file, disks)):
            with self._failures[file.path].attempt():
                if is_eviction_due:
                    evict_from_cache(file.path)
                    evict_from_cache(file.copy)
                if file.path == self._directory.keys and _is_managed_elsewhere(file.path):
                    file.remove_copy()
                elif repaired := file.scrub():
                    if file.path == self._directory.keys:
                        repaired += (
                            f"; the keys have the {ClusterKeys.load(file.path).summary()}. If you have"
                            " installed a newer key file, install it again"
                        )
                    report_repair(file.path.parent, repaired)

    def repairs(self, nodes: Sequence[Path]) -> tuple[RepairReport, ...]:
        """Return the recent repairs of the host and of the nodes with these directories, newest first."""
        own, found, now = self._directory, [], time.time()
        for path in {own.path, own.balancer, own.catalog_copy, *nodes}:
            with self._failures[path].attempt():
                for it in recorded_repairs(path):
                    age_s = max(0.0, now - credible(it.at, now, _REPORTED_S))
                    found.append(RepairReport(str(path), it.repaired, it.lost, age_s))
        return tuple(sorted((it for it in found if it.age_s < _REPORTED_S), key=lambda it: it.age_s))


def _is_managed_elsewhere(file: Path) -> bool:
    """Return True for a link or a read-only file, such as a container's secret."""
    return file.is_symlink() or (file.exists() and not os.access(file, os.W_OK))
