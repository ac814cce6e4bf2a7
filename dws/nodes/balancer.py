"""The entry point of a balancer process, which opens or rebuilds the catalog and serves until stopped."""

import logging
import os
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Final, ParamSpec, TypeVar

import lmdb

from dws.balancer.rebuild import Rebuild
from dws.balancer.requests.catalog_room import NO_ROOM, Write, has_room
from dws.catalog.disk.building import DiskSorter
from dws.catalog.disk.catalog_rebuild import write_rebuilt
from dws.catalog.disk.catalog_store import LmdbCatalogStore
from dws.catalog.disk.checks import is_small
from dws.catalog.disk.copy_store import close_if_requested
from dws.catalog.disk.findings import damage_in, recording_findings
from dws.errors import DwsError, Full
from dws.nodes.balancer_node import (
    BalancerNode,
    BalancerSettings,
    MakeLog,
    make_balancer,
    release_closed_node,
)
from dws.nodes.catalog.scrubber import ArchiveUpkeep, repair_if_damaged
from dws.nodes.catalog.working_catalog import WorkingCatalog
from dws.nodes.catalog_sharing import CatalogSharing
from dws.nodes.decision_log import LocalLog
from dws.nodes.directives_watcher import DirectivesWatcher, etcd_address, read_directives
from dws.nodes.process_stats import LiveCounters
from dws.protocol.limits import MIB
from dws.protocol.messages import Error
from dws.runtime.endpoints import (
    advertised,
    withdraw,
)
from dws.runtime.files.store_directory import (
    OUT_OF_SPACE,
    STORE_NAME,
    free_disk_bytes,
    make_directory,
    refuse_foreign,
)
from dws.runtime.isolation import IsolatedProcess
from dws.stores.etcd.address import NO_PEERS
from dws.stores.interface import CatalogHead, Decision
from patterns.request_reply import NO_REALM
from patterns.zeromq import interrupts

__all__ = ["BalancerSettings", "serve"]

_log = logging.getLogger("dws.balancer")

_RETRY_S: Final = 1.0
#: The free space with which a paused balancer starts again.
_RESUME_BYTES: Final = 16 * MIB

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")


class CatalogSpace:
    """Keeps a single balancer serving reads: new writes are refused, and accepted ones wait for space."""

    def __init__(self, store: LmdbCatalogStore) -> None:
        self._store = store
        self._waiting: set[object] = set()
        """The write functions that are waiting for space, each in its own thread."""
        self._closed = threading.Event()

    def refusal(self, write: Write) -> Error | None:
        room = self._store.room()
        fits = room is None or has_room(write, room.left_bytes, room.file_bytes)
        return None if fits and not self._waiting else NO_ROOM

    def retrying(self, write: Callable[_Arguments, _Result]) -> Callable[_Arguments, _Result]:
        """Return a function for the writer thread that repeats `write` until it fits, or until `close`."""

        def retry(*arguments: _Arguments.args, **options: _Arguments.kwargs) -> _Result:
            while True:
                try:
                    result = write(*arguments, **options)
                except Full as error:
                    if not self._waiting:
                        _log.error("%s; writes continue once the disk has space", error)
                    self._waiting.add(write)
                    if self._closed.wait(_RETRY_S):
                        raise
                else:
                    self._waiting.discard(write)
                    return result

        return retry

    def counters(self) -> dict[str, int]:
        """Return the counter `disk full`, which exists only while the catalog lives on its reserved space."""
        is_full = self._store.room() is not None and free_disk_bytes(self._store.path) < _RESUME_BYTES
        return {"disk full": 1} if is_full else {}

    def close(self) -> None:
        self._closed.set()


def pausing_if_full(data: Path, run: Callable[[], bool]) -> bool:
    """Return the result of `run`, which runs a balancer that the cluster can do without.

    If the disk is too full for it, return True once there is space, or False after a signal.
    """
    try:
        return run()
    except (Full, OSError) as error:
        if isinstance(error, OSError) and error.errno not in OUT_OF_SPACE:
            raise
        _log.error("%s; this balancer pauses until its disk has %d MiB free", error, _RESUME_BYTES // MIB)
    stopped = threading.Event()
    interrupts.take(lambda *_: stopped.set())
    while not stopped.wait(_RETRY_S):
        if free_disk_bytes(data) >= _RESUME_BYTES:
            return True
    return False


def serve(settings: BalancerSettings) -> int:
    """Run a balancer until SIGINT, SIGTERM or SIGHUP. Raise DwsError if it cannot start."""
    if settings.directives is not None:
        settings.config, settings.directed = read_directives(settings.directives, settings.config)
        settings.peers = settings.directed.peers
    make_directory(settings.data)
    refuse_foreign(settings.data, STORE_NAME, "web server")
    with recording_findings(settings.data):
        while _run_once(settings):
            release_closed_node()
    return 0


def _run_once(settings: BalancerSettings) -> bool:
    """Open the catalog and serve. Return True if the catalog must be reopened, or False after a signal."""
    if etcd_address(settings.peers):
        from dws.nodes.balancer_ha import run_with_peers

        return pausing_if_full(settings.data, lambda: run_with_peers(settings))
    host = advertised(settings.bind, settings.advertise) if settings.advertise else settings.bind
    try:
        if settings.rebuild:
            with closing(DiskSorter(settings.data)) as sorter:
                if not _rebuild(settings, host, sorter):
                    return False
            settings.rebuild = False
            release_closed_node()
        repair_if_damaged(settings.data)
        close_if_requested(settings.data)
        store = LmdbCatalogStore(settings.data, leaves_peers=settings.peers == NO_PEERS)
        with closing(store):
            return _serve(settings, store, host)
    finally:
        withdraw(settings.data)


def _serve(settings: BalancerSettings, store: LmdbCatalogStore, host: str) -> bool:
    head = store.head
    locked_at = time.monotonic()
    space = CatalogSpace(store)
    upkeep = ArchiveUpkeep(store)
    if is_small(store.file.environment):
        upkeep.maintain_now()
    working = WorkingCatalog(store, space.retrying(store.write_checkpoint))
    machine, recorder = make_balancer(settings, store, working)

    def commit(decisions: Sequence[Decision]) -> list[int]:
        store.commit(decisions, head.epoch)
        return [decision.number for decision in decisions]

    log = local_log(space.retrying(commit), space.retrying(store.rest), lambda it: sharing.committed([it]))
    node = BalancerNode(
        settings, machine, host, head.cluster, log, recorder, working=working, locked_at=locked_at
    )
    sharing: CatalogSharing = node.share(store)
    node.scrub(store, upkeep)
    node.counters["catalog"] = LiveCounters(space.counters)
    machine.counted_elsewhere = node.counters
    node.front.space_refusal = space.refusal
    node.on_tick = DirectivesWatcher(settings, node).poll
    if sharing.feed.successor:
        node.retire()  # an earlier run may have handed the catalog over
    pages = machine.catalog.totals.pages
    text = f"cluster {head.cluster.hex()[:8]}, epoch {head.epoch}, {pages} files"
    with closing(node), closing(space):
        node.run(text)
    return not node.is_interrupted


def _rebuild(settings: BalancerSettings, host: str, sorter: DiskSorter) -> bool:
    """Rebuild the catalog from the lists of pages that the web servers hold. Return False after a signal."""
    epoch, expected = 0, []
    if LmdbCatalogStore.exists(settings.data):
        try:
            with closing(IsolatedProcess()) as child:
                old = child.call(_head_of, settings.data)
            epoch, expected = old.epoch, old.servers
        except (DwsError, lmdb.Error) as error:
            if not damage_in(error):
                raise
            _log.warning(
                "the old catalog is too damaged to name the web servers; make sure that all are running"
            )
    machine = Rebuild(epoch, expected, settings.config, os.urandom(16), time.monotonic(), sorter)
    node = BalancerNode(settings, machine, host, NO_REALM, local_log(lambda decisions: []))
    with closing(node):
        node.run("waiting for web servers, to rebuild the catalog from their files")
    rebuilt = node.rebuilt
    if rebuilt is None:
        _log.warning("the rebuild was interrupted; the catalog was not changed")
        return False
    kept = write_rebuilt(
        settings.data, rebuilt.cluster, rebuilt.epoch, rebuilt.servers, rebuilt.records,
        decision=rebuilt.decision, starts=rebuilt.starts, history=rebuilt.history, state=rebuilt.state,
    )  # fmt: skip
    _log.info("the catalog is rebuilt%s", f"; the old catalog was saved as {kept}" if kept else "")
    return not node.is_interrupted


def _head_of(directory: Path) -> CatalogHead:
    with closing(LmdbCatalogStore(directory)) as store:
        return store.head


def local_log(
    commit: Callable[[Sequence[Decision]], Sequence[int]],
    rest: Callable[[], float | None] = lambda: None,
    on_durable: Callable[[Decision], None] = lambda decision: None,
) -> MakeLog:
    """Return a factory for the log that writes catalog updates to the local disk, outside HA mode."""
    return lambda context, handle, used, endpoint: LocalLog(context, commit, handle, used, rest, on_durable)
