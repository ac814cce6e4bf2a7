"""The process of a high-availability balancer, which starts as a standby and may become the leader.

A balancer that loses leadership reopens its catalog and starts over as a standby.
"""

import logging
import os
import random
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext
from typing import Any, Final

import zmq

from dws import __version__
from dws.auth.keyring import keyring_of
from dws.balancer.balancer import Balancer
from dws.balancer.core.events import EndRun
from dws.balancer.ha.election import LeaderElection
from dws.balancer.ha.log import LEADER, FollowerStatus, decode_leader, status_key
from dws.balancer.ha.standby import Standby
from dws.catalog.disk.shared_catalog_store import REPLACED_NAME, SharedLmdbCatalogStore, install_copy
from dws.catalog.footprint import decision_footprint
from dws.errors import DwsError, Refused
from dws.nodes.balancer_node import BalancerNode, BalancerSettings, make_balancer
from dws.nodes.catalog.scrubber import repair_if_damaged
from dws.nodes.catalog.working_catalog import WorkingCatalog
from dws.nodes.catalog_snapshots import fetch_catalog
from dws.nodes.decision_log import Handle, Used
from dws.nodes.directives_watcher import DirectivesWatcher
from dws.nodes.shared_log import SharedLog, lease_clock
from dws.protocol.messages import ALIVE, encode
from dws.runtime.endpoints import SERVERS_OFFSET, advertised, with_offset, withdraw
from dws.stores.etcd.store import Etcd
from dws.stores.etcd.survey import MemberWatch
from dws.stores.interface import LogEntry
from dws.stores.shared_log import Put, ReadRange, SharedStore, Transaction
from patterns.address import Address
from patterns.request_reply import NO_REALM
from patterns.zeromq import interrupts

_log = logging.getLogger("dws.peers")

_RETRY_S: Final = 1.0
#: How often a balancer with a damaged catalog looks for a leader, and how long it waits for etcd each time.
_LEADER_ATTEMPTS: Final = 30
_ETCD_TIMEOUT_S: Final = 3.0
#: The interval between two reports that hold the log. Work that ends sooner needs none.
_REPORT_S: Final = 2.0


@contextmanager
def holding_log(connect: Callable[[], SharedStore], name: str, endpoint: str) -> Iterator[None]:
    """Keep the leader from trimming the log in etcd while this balancer migrates or copies a large catalog.

    That takes minutes, and a busy cluster's log would have moved on after every attempt. The balancer reports
    itself as a follower that has applied nothing, for which leaders of all releases wait.
    """
    status = FollowerStatus(bytes(16), name, endpoint, 0, 0, __version__, is_preparing=True)
    transaction, is_done = Transaction(then=(Put(status_key(endpoint), encode(status)),)), threading.Event()

    def report() -> None:
        while not is_done.wait(_REPORT_S):
            try:
                with closing(connect()) as etcd:
                    etcd.transact(transaction, _ETCD_TIMEOUT_S)
            except DwsError as error:
                _log.debug("cannot ask the leader to keep its log: %s", error)

    thread = threading.Thread(target=report, name="dws-log-hold", daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_done.set()
        thread.join()


def run_with_peers(settings: BalancerSettings) -> bool:
    """Open the catalog and serve. Return True if the catalog must be reopened, or False after a signal.

    Raises DwsError if the balancer cannot start or continue.
    """
    if settings.rebuild:
        raise Refused(
            "cannot rebuild a catalog that several balancers share: stop all balancers, rebuild one "
            "with `--rebuild --peers none`, and then start it with --peers on a new etcd prefix"
        )
    repair_if_damaged(settings.data, lambda: _copy_from_any_leader(settings))
    incarnation = _Incarnation(settings, advertised(settings.bind, settings.advertise))
    left = incarnation.run()
    if left is None:
        return False
    if left.is_diverged and settings.directives and _is_followed(settings, incarnation.leader):
        _log.warning("the web servers follow the leader, so this catalog is set aside as %s", REPLACED_NAME)
        return _copy_from(settings, incarnation.leader)
    if left.error:
        raise Refused(left.text)
    return not left.copy or _copy_from(settings, incarnation.leader, is_first=incarnation.is_new)


def _is_followed(settings: BalancerSettings, leader: str) -> bool:
    """Return True if web servers work with the leader. They refuse a catalog that lacks a change they saw."""
    from dws.sdk.client import Client

    interrupts.reset()
    keyring = keyring_of(settings.keys)
    try:
        with Client(leader, key=keyring.key if keyring is not None else None) as client:
            status = client.status()
    except DwsError as error:
        _log.warning("cannot ask the leader whether its catalog is current: %s", error)
        return False
    return any(server.state == ALIVE for server in status.servers)


def _copy_from(settings: BalancerSettings, leader: str, *, is_first: bool = False) -> bool:
    """Replace this balancer's catalog with the leader's. Return False if the process should exit."""
    stopped = threading.Event()
    interrupts.take(lambda *_: stopped.set())
    if leader and _download(settings, leader, lambda: not stopped.is_set()) and is_first:
        return not stopped.is_set()  # only copies that may repeat need a pause
    # Start over after a failure too, because the leader may have changed by then.
    return not stopped.wait(_RETRY_S)


def _download(settings: BalancerSettings, leader: str, is_wanted: Callable[[], bool]) -> bool:
    """Install the leader's catalog, or return False."""
    keyring = keyring_of(settings.keys)
    secure = keyring.secure if keyring is not None else None
    try:
        with _holding_log(settings):
            install_copy(settings.data, fetch_catalog(with_offset(leader, SERVERS_OFFSET), secure, is_wanted))
    except DwsError as error:
        _log.warning("cannot copy the catalog from %s: %s; retrying", leader, error)
        return False
    _log.info("copied the catalog from %s", leader)
    return True


def _copy_from_any_leader(settings: BalancerSettings) -> bool:
    """Replace a damaged catalog. Return False if no other balancer leads. Raises DwsError without etcd."""
    own = Address(advertised(settings.bind, settings.advertise), settings.port).endpoint
    with closing(Etcd.parse(settings.peers)) as etcd:

        def leader() -> str:
            (found,) = etcd.transact(Transaction(then=(ReadRange(LEADER),)), _ETCD_TIMEOUT_S).found
            return decode_leader(found[0].value).endpoint if found else own

        def download(source: str) -> bool:
            # etcd may still name a leader that has stopped, so a download ends when another takes over.
            return source != own and _download(settings, source, lambda: leader() == source)

        for _ in range(_LEADER_ATTEMPTS):
            if download(leader()):
                return True
            time.sleep(_RETRY_S)
    return False


def _holding_log(settings: BalancerSettings) -> AbstractContextManager[None]:
    if not settings.port:
        return nullcontext()  # a balancer is known by its endpoint, and this one has none yet
    endpoint = Address(advertised(settings.bind, settings.advertise), settings.port).endpoint
    return holding_log(lambda: Etcd.parse(settings.peers), settings.name or socket.gethostname(), endpoint)


def _realm(store: SharedLmdbCatalogStore) -> bytes:
    return store.head.cluster or NO_REALM


class _Incarnation:
    """An HA balancer's lifetime from opening its catalog as a standby until it steps down or exits."""

    def __init__(self, settings: BalancerSettings, host: str) -> None:
        self._settings = settings
        self._left = EndRun("the directives name other peers")
        with _holding_log(settings):
            self._store = store = SharedLmdbCatalogStore(settings.data)
        try:
            self.is_new = not store.head.epoch
            self._working = working = WorkingCatalog(store, store.write_checkpoint)
            self._standby = Standby(store.head, working.catalog, settings.config, time.monotonic())
            self._node = BalancerNode(
                settings, self._standby, host, _realm(store), self._make_log, working=working
            )
        except BaseException:
            store.close()
            raise
        self._etcd_watch = MemberWatch(self._etcd, settings.data, self._election.follows_quietly)
        self._node.scrub(store)
        self._sharing = self._node.share(store)
        self._sharing.read_log = lambda: self._election.hurry(lease_clock())
        self._sharing.on_leader_reply = lambda quiet: self._election.leader_replied(quiet, lease_clock())
        self._sharing.feed.on_standby = lambda name: self._election.follower_polled(name, lease_clock())
        self._log.on_durable = self._on_durable
        self._node.front.peers = self._election.endpoints
        self._node.on_tick = DirectivesWatcher(settings, self._node, self._etcd).poll

    @property
    def leader(self) -> str:
        """The client endpoint of the last known leader, or "" if no leader is known."""
        leader = self._election.leader
        return leader.endpoint if leader is not None else ""

    def run(self) -> EndRun | None:
        """Run the balancer until it must step down or exit. Return the reason, or None after a signal."""
        pages = self._standby.catalog.totals.pages
        self._etcd_watch.start()
        try:
            self._node.run(f"on standby, using {self._settings.peers} for leader election; {pages} files")
        finally:
            with ExitStack() as cleanup:
                cleanup.callback(withdraw, self._settings.data)
                cleanup.callback(self._store.close)
                cleanup.callback(self._etcd_watch.close)
                cleanup.callback(self._node.close)
        return None if self._node.is_interrupted else self._left

    def _make_log(
        self, context: "zmq.Context[zmq.Socket[bytes]]", handle: Handle, used: Used, endpoint: str
    ) -> SharedLog:
        store, head = self._store, self._store.head
        name = self._settings.name or socket.gethostname()
        me = FollowerStatus(os.urandom(16), name, endpoint, store.position.number)
        self._election = LeaderElection(
            me, store.position, head.cluster, head.epoch, self.is_new, random.Random(), lease_clock(),
            is_last=bool(self._settings.directed and self._settings.directed.is_last),
        )  # fmt: skip
        self._election.comparison = self._standby.comparison
        self._etcd = Etcd.parse(self._settings.peers)
        self._log = SharedLog(
            context, store, self._election, self._etcd, used,
            handle=self._handle, count_servers=self._count_live_servers, lead=self._lead, leave=self._leave,
            is_preparing=self._is_preparing,
        )  # fmt: skip
        return self._log

    def _on_durable(self, entry: LogEntry) -> None:
        self._sharing.feed.append(entry, time.monotonic())
        if self._node.machine is self._standby:
            self._standby.catalog.read_ahead(decision_footprint(entry.decisions))

    def _handle(self, event: Any) -> None:
        if self._node.cluster != _realm(self._store):
            # The catalog was empty and has just received its cluster id from the shared log.
            self._node.join(_realm(self._store))
        self._node.handle(event)

    def _count_live_servers(self) -> int:
        machine = self._node.machine
        assert isinstance(machine, Balancer | Standby)
        return machine.hears(time.monotonic())

    def _is_preparing(self) -> bool:
        return self._node.machine is self._standby and self._standby.is_preparing(time.monotonic())

    def _lead(self) -> None:
        head = self._store.head
        machine, recorder = make_balancer(self._settings, self._store, self._working)
        self._election.comparison = machine.comparison
        machine.counted_elsewhere = self._node.counters
        machine.standing = self._log.status
        machine.etcd_members = lambda: self._etcd_watch.members
        self._node.front.forget_balancer = lambda name: self._election.forget(name, lease_clock())
        self._node.front.grant = lambda lease_s: self._election.grant(lease_s, lease_clock())
        self._sharing.feed.begin(time.monotonic())
        held = self._standby.held()
        self._node.replace(machine, recorder, head.cluster)
        _log.info("now the leader of cluster %s, epoch %d", head.cluster.hex()[:8], head.epoch)
        for event in held:
            self._node.handle(event)

    def _leave(self, effect: EndRun) -> None:
        self._left = effect
        self._node.stop()
