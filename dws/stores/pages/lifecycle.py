"""Unclean shutdown detection for a web server's store: serve it, check it first, or move it aside.

    life.json         exists while a server runs, and remains if the server is killed
    faults.log        the traceback that Python wrote when the process crashed
    aside/<number>/   stores that were moved aside, with the reason; never deleted automatically

A server that was killed, however often, runs a consistency check and continues. A crash (SIGSEGV, SIGBUS,
SIGILL, SIGFPE or SIGABRT) is most likely caused by reading a damaged store. The store is therefore moved
aside if the consistency check crashes, or if the server crashes twice in a row, the second time within a
minute of starting. The running server measures that minute itself and then forgets the earlier crash, so
wall-clock jumps have no effect.

A kill or a power loss says nothing against the store, so only a brief check delays that start, and the full
check runs while the server serves. After a crash or an error, the full check comes first.

After a store is moved aside, the server starts empty and its pages are copied back from the other servers. No
page is deleted anywhere as a result.
"""

import faulthandler
import json
import logging
import os
import shutil
import time
from collections.abc import Callable
from pathlib import Path
from typing import IO, Any, Final

from dws.errors import Refused
from dws.stores.atomic_files import overwrite, retire, write_atomic
from dws.stores.mounts import refuse_unmounted
from dws.stores.pages.consistency_check import CheckResult
from dws.stores.pages.inodes import release_spare_inodes
from dws.stores.store_directory import (
    ASIDE_NAME,
    CATALOG_NAME,
    SEGMENTS_NAME,
    STORE_NAME,
    DirectoryLock,
    SyncFailed,
    make_directory,
    refuse_foreign,
    sync_directory,
)

_log = logging.getLogger("dws.store")

#: A second consecutive crash within this time after startup is blamed on the store.
FAULTS_WITHIN_S: Final = 60.0
#: With this many stores moved aside in one directory, the server refuses to start until an operator acts.
ASIDE_MAX: Final = 16
_MARKER: Final = "life.json"
_FAULTS: Final = "faults.log"
_REASON: Final = "reason.json"
_UNFINISHED: Final = ".part"
#: A store's files, in the order in which they are moved. The index goes last, because the next open would
#: delete page files that have no index.
_STORE: Final = ("staging", "pages", "quarantine", SEGMENTS_NAME, f"{STORE_NAME}-lock", STORE_NAME)
#: The maximum number of characters of a crash traceback to log.
_TRACEBACK_MAX_CHARS: Final = 2000

#: A function that checks a store's consistency after an unclean shutdown.
Walk = Callable[[Path], CheckResult]


class StoreLifecycle:
    """Crash detection and recovery for a web server's data directory, from process start to shutdown.

    1. The constructor locks the directory, checks how the last process ended, and may move the store aside.
    2. Call `enable_fault_log()` and open the store with `lock`. `lost` lists the pages found damaged.
    3. Call `tick(now)` periodically, with the monotonic time.
    4. Call `end()` after a clean shutdown, otherwise `unlock()`.
    """

    def __init__(self, path: Path, walk: Walk, brief_walk: Walk | None = None) -> None:
        """Lock the data directory and check the store if the last shutdown was unclean. Raises OSError,
        SyncFailed, or Refused (in use, not mounted, unknown format, or too many damaged stores kept)."""
        self.path = path
        self.set_aside = ""
        """Why the store was moved to `aside/` as damaged during this startup, or an empty string."""
        self.lost: list[tuple[str, int]] = []
        self.needs_full_check = False
        """True if the brief check did not cover the store, so that the caller must run the full one."""
        self._faults_file: IO[bytes] | None = None
        self._earlier_crash: float | None = None
        self._began = 0.0
        if not (path / STORE_NAME).exists():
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
        self._finish_setting_aside()
        last = self._previous_run()
        died_at = self._previous_crash() if last is not None else None
        before = _earlier_crash(last or {})
        if not (self.path / STORE_NAME).exists():
            if any((self.path / "pages").glob("*/*")) or any((self.path / SEGMENTS_NAME).glob("*")):
                self._set_aside("page files exist, but their index is missing")
        elif last is not None:
            # A run killed just after recording a crash leaves that crash's log behind. Count it only once.
            again = died_at is not None and before is not None and died_at != before
            how = "was killed or failed" if died_at is None else "crashed with a fatal signal"
            if brief_walk is not None and died_at is None and not last.get("failed"):
                self.needs_full_check = self._check_after_unclean_stop(how, again, brief_walk)
            else:
                self._check_after_unclean_stop(how, again, walk)
        self._earlier_crash = None if self.set_aside else died_at
        self._began = time.monotonic()
        # The last run's files are reused, because a full disk may not allow new ones.
        (write_atomic if last is None else overwrite)(self.path / _MARKER, self._marker().encode())
        (self.path / _FAULTS).write_bytes(b"")

    def _marker(self, *, failed: bool = False) -> str:
        content = {"pid": os.getpid(), "began": time.time(), "fault_before": self._earlier_crash}
        return json.dumps(content | {"failed": failed}) + "\n"

    def record_failure(self) -> None:
        """Make the next start run the full check first, because this run ends with an error."""
        try:
            overwrite(self.path / _MARKER, self._marker(failed=True).encode())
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

    def _check_after_unclean_stop(self, how: str, again: bool, walk: Walk) -> bool:
        """Check the store and move it aside if it is unusable. Return True if a part remains unchecked."""
        if again:
            within = f"the second time within {FAULTS_WITHIN_S:.0f} s of its start"
            self._set_aside(f"the server crashed twice with a fatal signal, {within}")
            return False
        began = time.monotonic()
        result = walk(self.path)
        took_s = time.monotonic() - began
        if result.fault:
            self._set_aside(f"after the server {how}: {result.fault}")
            return False
        self.lost = result.damaged
        _log.warning("the previous run %s; consistency check: %s, in %.2f s", how, result.text, took_s)
        return result.is_partial

    def end(self) -> None:
        """Record a clean shutdown and unlock the directory. The store must be closed already."""
        retire(self.path / _MARKER)
        sync_directory(self.path)
        self.unlock()

    def unlock(self) -> None:
        """Unlock the data directory without recording a clean shutdown, so the next startup checks the store
        unless `end` was called before."""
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
        _log.error("the previous run crashed with a fatal signal:\n%s", text.rstrip())
        return log.st_mtime

    def _set_aside(self, reason: str) -> None:
        directory = self.path / ASIDE_NAME
        make_directory(directory)
        names = [each.name.removesuffix(_UNFINISHED) for each in directory.iterdir()]
        numbers = [int(each) for each in names if each.isdecimal()]
        if len(numbers) >= ASIDE_MAX:
            raise Refused(
                f"{self.path}: {reason}; cannot move the store aside: {directory} already holds {ASIDE_MAX} "
                "damaged stores. Find the cause (memory, disk or a bug), then move them away and restart"
            )
        target = directory / f"{max(numbers, default=0) + 1}{_UNFINISHED}"
        make_directory(target)
        content = {"reason": reason, "set_aside": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())}
        write_atomic(target / _REASON, json.dumps(content, indent=2) + "\n")
        self._move_into(target)
        self.set_aside = reason
        _log.error(
            "%s: the damaged store was set aside in %s; starting empty: %s. Its pages are copied back from "
            "the other servers; delete the old store once `dws status` shows nothing missing",
            self.path, target.with_suffix(""), reason,
        )  # fmt: skip

    def _finish_setting_aside(self) -> None:
        """Finish moving a damaged store to `aside/` if the server was killed while doing so."""
        for target in (self.path / ASIDE_NAME).glob(f"*{_UNFINISHED}"):
            if (target / _REASON).exists():
                self._move_into(target)
            else:
                # Nothing was moved yet, so this run makes the decision again.
                shutil.rmtree(target)

    def _move_into(self, target: Path) -> None:
        for name in _STORE:
            if (self.path / name).exists():
                os.replace(self.path / name, target / name)
        sync_directory(target)
        sync_directory(self.path)
        os.replace(target, target.with_suffix(""))
        sync_directory(target.parent)


def _earlier_crash(last: dict[str, Any]) -> float | None:
    """Return the time of the earlier crash that is recorded in life.json, or None if there is none."""
    mark = last.get("fault_before")
    return float(mark) if isinstance(mark, int | float) else None
