"""The lock that admits one writer to a store.

A writer stores a lock object, and then lists the others. Of two writers, at least one therefore sees the
other, even in a store without conditional writes. The age of a lock is measured by the store's clock.
"""

import logging
import os
import random
import socket
import sys
import threading
import time
from pathlib import Path
from typing import Final, Self

import psutil
from msgspec import Struct

from dws.backup.base.interface import BackupRunning
from dws.backup.encrypted.layout import LOCKS, is_object, new_name
from dws.backup.encrypted.metadata import MetadataStore
from dws.backup.stores.interface import StoreError, StoreFull
from dws.errors import IntegrityError
from dws.primitives.stored_times import is_misdated

STALE_S: Final = 120.0
_RENEW_S: Final = 15.0
_ATTEMPTS: Final = 4
_BACKOFF_MAX_S: Final = 0.5

_log = logging.getLogger("dws.backup")


class Holder(Struct):
    """The process that holds a lock. Process ids can be compared only within one `pid_space`."""

    host: str
    pid_space: str
    pid: int

    def is_dead(self) -> bool:
        if self.pid_space != _pid_space():
            return False
        try:
            return psutil.Process(self.pid).status() == psutil.STATUS_ZOMBIE
        except psutil.Error:
            return not psutil.pid_exists(self.pid)  # /proc may hide the processes of other users


def _pid_space() -> str:
    """Return a name for this machine, or on Linux for this container."""
    if sys.platform != "linux":
        return socket.gethostname()
    boot_id = Path("/proc/sys/kernel/random/boot_id")
    machine = boot_id.read_text().strip() if boot_id.exists() else socket.gethostname()
    return f"{machine} {os.readlink('/proc/self/ns/pid')}"


class WriterLock:
    """A context manager that holds a store's lock. Entering it may raise BackupRunning.

    With `only_prunes`, a store that is too full for the lock is used without one, unless a writer is running.
    """

    def __init__(self, metadata: MetadataStore, *, only_prunes: bool) -> None:
        self._only_prunes = only_prunes
        self._metadata = metadata
        self._store = metadata.store
        self.name = new_name(LOCKS)
        self._holder = Holder(socket.gethostname(), _pid_space(), os.getpid())
        self._writing = threading.Lock()
        self._released = threading.Event()
        self._renewer = threading.Thread(target=self._renew, name="backup lock", daemon=True)

    def __enter__(self) -> Self:
        for attempt in range(_ATTEMPTS):
            if attempt:
                time.sleep(random.uniform(0, _BACKOFF_MAX_S))  # random, so that two writers take turns
            self._put()
            if not (rival := self._rival()):
                self._renewer.start()
                return self
            self._store.delete([self.name])
        raise BackupRunning(
            f"another `dws backup` is writing to {self._store.location} ({rival}); if it has died, its lock"
            f" ends within {STALE_S:.0f} s"
        )

    def __exit__(self, *exc: object) -> None:
        self._released.set()
        self._renewer.join()
        try:
            self._store.delete([self.name])
        except StoreError as error:
            _log.warning("the backup's lock stays for up to %.0f s: %s", STALE_S, error)

    def confirm(self) -> None:
        """Renew the lock. Raise BackupRunning if it had expired, and another writer is running now."""
        # Retry, because a process that fails to get the lock has a lock object in the store for a moment.
        for _ in range(_ATTEMPTS * 2):
            self._put()
            if not (rival := self._rival()):
                return
            time.sleep(random.uniform(0, _BACKOFF_MAX_S))
        raise BackupRunning(
            f"this backup stalled, and another `dws backup` took over {self._store.location} ({rival})"
        )

    def _put(self) -> None:
        with self._writing:
            try:
                self._metadata.put(self.name, self._holder)
            except StoreFull:
                if not self._only_prunes:
                    raise

    def _rival(self) -> str:
        """Delete the abandoned locks. Return a description of another live holder, or ""."""
        locks = {it.name: it.modified for it in self._store.list(LOCKS) if is_object(it.name)}
        has_store_time = self.name in locks  # this host's own clock may be behind the store's
        if (now := locks.pop(self.name, time.time() if self._only_prunes else None)) is None:
            return "the store does not list this process's lock"
        for name, modified in locks.items():
            if now - modified < STALE_S and not (has_store_time and is_misdated(modified, now)):
                try:
                    holder = self._metadata.get(name, Holder)
                except IntegrityError:
                    return "an unknown process"
                if not holder.is_dead():
                    return f"process {holder.pid} on {holder.host}"
        try:
            self._store.delete(list(locks))
        except StoreError as error:
            _log.warning("abandoned locks stay in the store: %s", error)
        return ""

    def _renew(self) -> None:
        while not self._released.wait(_RENEW_S):
            try:
                self._put()
            except StoreError as error:
                _log.warning("cannot renew the backup's lock: %s", error)
