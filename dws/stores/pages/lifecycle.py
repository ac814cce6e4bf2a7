"""Decides at a web server's start whether to serve its store, to check it first, or to rebuild its index.

    life.json         exists while a server runs, and remains if the server is killed or fails
    faults.log        the traceback that Python wrote when the process crashed

Every start runs a consistency check. A stop, a kill or a power loss does not indicate damage, so the
check is then brief, and the full check runs while the server serves.

A crash (SIGSEGV, SIGBUS, SIGILL, SIGFPE or SIGABRT) is most likely caused by reading a damaged index. The
index is rebuilt if the check or the last run found it damaged, if the check crashes, or if the server crashes
twice in a row, the second time within a minute of starting. The running server measures that minute itself
and then forgets the earlier crash, so wall-clock jumps have no effect.
"""

import faulthandler
import json
import logging
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import IO, Any, Final

from dws.runtime.files.atomic_files import overwrite, retire, write_atomic
from dws.runtime.files.checked_files import entries_of, exists
from dws.runtime.files.store_directory import (
    ASIDE_NAME,
    CATALOG_NAME,
    SEGMENTS_NAME,
    STORE_NAME,
    DirectoryLock,
    SyncFailed,
    make_directory,
    refuse_foreign,
    refuse_unmounted,
    sync_directory,
)
from dws.stores.pages.consistency_check import CheckResult
from dws.stores.pages.control_reserve import release_spare_inodes
from dws.stores.pages.page_files import FILE_NAME
from dws.stores.pages.rebuild import DAMAGED_INDEX, rebuild_index
from dws.stores.pages.segments import sizes_in

_log = logging.getLogger("dws.store")

#: A second consecutive crash within this time after startup is blamed on the store.
FAULTS_WITHIN_S: Final = 60.0
_MARKER: Final = "life.json"
_FAULTS: Final = "faults.log"
#: The maximum number of characters of a crash traceback to log.
_TRACEBACK_MAX_CHARS: Final = 2000

#: A function that checks a store's consistency.
Walk = Callable[[Path], CheckResult]


class StoreLifecycle:
    """Crash detection and recovery for a web server's data directory, from process start to shutdown.

    1. The constructor locks the directory, checks how the last process ended, and may rebuild the index.
    2. Call `enable_fault_log()` and open the store with `lock`. `lost` lists the pages found damaged.
    3. Call `tick(now)` periodically, with the monotonic time.
    4. Call `end()` after a clean shutdown, otherwise `unlock()`.
    """

    def __init__(self, path: Path, walk: Walk, brief_walk: Walk | None = None) -> None:
        """Lock the data directory, and check and repair the store. Raises OSError, SyncFailed, or Refused (in
        use, not mounted, unknown format, or no space for a repair)."""
        self.path = path
        self.rebuilt = ""
        """Why the index was rebuilt during this startup, or an empty string."""
        self.lost: list[tuple[str, int]] = []
        self.needs_full_check = False
        """True if the brief check did not cover the store, so that the caller must run the full one."""
        self._faults_file: IO[bytes] | None = None
        self._earlier_crash: float | None = None
        self._began = 0.0
        if not exists(path / STORE_NAME):
            refuse_unmounted(path)
        make_directory(path)
        self.lock = DirectoryLock(path)
        try:
            refuse_foreign(path, CATALOG_NAME, "balancer")
            release_spare_inodes(path)
            self._begin(walk, brief_walk)
        except BaseException:
            self.lock.close()
            raise

    def _begin(self, walk: Walk, brief_walk: Walk | None) -> None:
        self._undo_setting_aside()
        last = self._previous_run()
        died_at = self._previous_crash() if last is not None else None
        self.rebuilt = self._known_damage(last or {}, died_at)
        if not self.rebuilt and exists(self.path / STORE_NAME):
            has_failed = died_at is not None or (last or {}).get("failed")
            result = (walk if has_failed or brief_walk is None else brief_walk)(self.path)
            self.rebuilt, self.lost, self.needs_full_check = result.fault, result.damaged, result.is_partial
            if last is not None:
                how = "was killed or failed" if died_at is None else "crashed with a fatal signal"
                _log.warning("the previous run %s; consistency check: %s", how, result.fault or result.text)
        if self.rebuilt:
            rebuild_index(self.path, self.rebuilt)
        self._earlier_crash = None if self.rebuilt else died_at
        self._began = time.monotonic()
        # The last run's files are reused, because a full disk may not allow new ones.
        (write_atomic if last is None else overwrite)(self.path / _MARKER, self._marker().encode())
        (self.path / _FAULTS).write_bytes(b"")

    def _marker(self, *, failed: bool = False, damage: str = "") -> str:
        content = {"pid": os.getpid(), "began": time.time(), "fault_before": self._earlier_crash}
        return json.dumps(content | {"failed": failed, "damage": damage}) + "\n"

    def record_failure(self, damage: str = "") -> None:
        """Make the next start check the store for longer, or rebuild the index if its `damage` is known."""
        try:
            overwrite(self.path / _MARKER, self._marker(failed=True, damage=damage).encode())
        except (OSError, SyncFailed) as error:
            _log.warning("cannot record the failure in %s: %s", self.path / _MARKER, error)

    def tick(self, now: float) -> None:
        """Stop counting the previous crash towards a crash loop once the server has run for a minute."""
        if self._earlier_crash is None or now - self._began < FAULTS_WITHIN_S:
            return
        self._earlier_crash = None
        # No fsync, because this runs in the serving loop. A truncated marker also means no earlier crash.
        partial = self.path / f"{_MARKER}.new"
        try:
            partial.write_text(self._marker(), "utf-8")
            os.replace(partial, self.path / _MARKER)
        except OSError as error:
            # The disk may be full. Serving continues, but the next run may count the old crash as recent.
            _log.warning("cannot clear the record of an earlier crash in %s: %s", self.path / _MARKER, error)

    def enable_fault_log(self) -> None:
        """Write a traceback to faults.log if this process crashes with a fatal signal during this run."""
        # The file stays open, because a crashing process cannot open files.
        self._faults_file = open(self.path / _FAULTS, "wb")  # noqa: SIM115
        faulthandler.enable(self._faults_file)

    def _known_damage(self, last: dict[str, object], died_at: float | None) -> str:
        """Return why the index must be rebuilt without a check, or an empty string."""
        if exists(self.path / DAMAGED_INDEX):
            return "an earlier rebuild was interrupted"
        if not exists(self.path / STORE_NAME):
            files = (file for bucket in entries_of(self.path / "pages") for file in entries_of(bucket))
            has_files = any(FILE_NAME.fullmatch(file.name) for file in files)
            return "the file is missing" if has_files or sizes_in(self.path / SEGMENTS_NAME) else ""
        # A run killed just after recording a crash leaves that crash's log behind. Count it only once.
        if died_at is not None and _earlier_crash(last) not in (None, died_at):
            return f"the server crashed twice, the second time within {FAULTS_WITHIN_S:.0f} s of its start"
        return str(last.get("damage", ""))

    def end(self) -> None:
        """Record a clean shutdown and unlock the directory. The store must be closed already."""
        retire(self.path / _MARKER)
        sync_directory(self.path)
        self.unlock()

    def unlock(self) -> None:
        """Unlock the data directory without recording a clean shutdown."""
        if self._faults_file is not None:
            faulthandler.disable()
            self._faults_file.close()
            self._faults_file = None
        self.lock.close()

    def _previous_run(self) -> dict[str, Any] | None:
        """Return the content of life.json, which a server leaves behind only after an unclean shutdown."""
        try:
            content = json.loads((self.path / _MARKER).read_bytes())
        except FileNotFoundError:
            return None
        except ValueError:
            return {}  # truncated by a power loss
        return content if isinstance(content, dict) else {}

    def _previous_crash(self) -> float | None:
        """Log the previous run's crash and return the crash log's mtime, or None if it did not crash. The
        mtime is used only to distinguish one crash from another."""
        try:
            log = (self.path / _FAULTS).stat()
        except FileNotFoundError:
            return None
        if not log.st_size:
            return None
        text = (self.path / _FAULTS).read_text("utf-8", "replace")[:_TRACEBACK_MAX_CHARS]
        _log.error("the previous run crashed with a fatal signal:\n  %s", text.rstrip().replace("\n", "\n  "))
        return log.st_mtime

    def _undo_setting_aside(self) -> None:
        """Move files back from `aside/` if an earlier release was killed while it moved the store there."""
        for name in ("pages", "quarantine", SEGMENTS_NAME, STORE_NAME):
            for moved in (self.path / ASIDE_NAME).glob(f"[0-9]*.part/{name}"):
                if not exists(self.path / name):
                    moved.rename(self.path / name)


def _earlier_crash(last: dict[str, Any]) -> float | None:
    """Return the time of the earlier crash that is recorded in life.json, or None if there is none."""
    mark = last.get("fault_before")
    return float(mark) if isinstance(mark, int | float) else None
