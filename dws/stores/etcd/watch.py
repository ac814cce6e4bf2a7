"""A thread that keeps a balancer's etcd client pointed at the current members, and reports their health.

The members' addresses are saved, so a balancer can start after all members in its --peers were replaced. A
saved address is used only after a probe has found the same cluster there.
"""

import logging
import threading
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from dws.errors import DwsError
from dws.protocol.etcd_states import FAILED_STATES
from dws.protocol.messages import EtcdMemberStatus
from dws.runtime.files.atomic_files import write_atomic
from dws.stores.etcd.address import MANAGED_PREFIX
from dws.stores.etcd.store import Etcd
from dws.stores.etcd.survey import ProbedMember, Survey, Surveyor
from patterns.address import Address

_log = logging.getLogger("dws.peers")

_FILE: Final = "etcd-members.json"
_EVERY_S: Final = 5.0
_RESTING_EVERY_S: Final = 30.0
_AFTER_FAILURE_S: Final = 1.0
#: A balancer that steps down does not wait longer than this for the probe of a dead host.
_CLOSE_S: Final = 0.2
_TEXT_MAX: Final = 200


class _Known(Struct, frozen=True):
    """The voters of the cluster that was found at the `given` addresses."""

    given: frozenset[Address] = frozenset()
    cluster_id: int = 0
    voters: dict[int, Address] = {}


class MemberWatch:
    """Follows the members of `etcd`, and saves their addresses in the directory `data`.

    Healthy members are probed less often while `may_rest` returns True. The watch's thread calls it.
    """

    def __init__(self, etcd: Etcd, data: Path, may_rest: Callable[[], bool] = lambda: False) -> None:
        self._etcd = etcd
        self._may_rest = may_rest
        self._file = data / _FILE
        self._known = self._load()
        self._has_failed = False
        self._surveyor = Surveyor(etcd.address)
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="dws-etcd-members", daemon=True)
        self.members: list[EtcdMemberStatus] = []
        """The result of the latest probes. It is empty while the members cannot be listed."""

    def start(self) -> None:
        self._thread.start()

    def close(self) -> None:
        self._closed.set()
        self._thread.join(_CLOSE_S)

    def _run(self) -> None:
        with closing(self._surveyor):
            while not self._closed.is_set():
                address, until = self._etcd.address, time.monotonic() + _RESTING_EVERY_S
                if not self._refresh():
                    self._closed.wait(_AFTER_FAILURE_S)
                    continue
                while not self._closed.wait(_EVERY_S):
                    if not self._may_rest() or address != self._etcd.address or time.monotonic() >= until:
                        break

    def _refresh(self) -> bool:
        """Probe the members and apply the result. Return True if no probe has failed."""
        given = self._etcd.address.addresses
        try:
            survey = self._survey(given)
        except DwsError as error:
            # The operator notices already report an etcd that does not work.
            _log.debug("cannot list the members of etcd: %s", error)
            self.members = []
            return False
        if self._closed.is_set():
            return False  # the next watch may already own the file
        self._follow(given, survey)
        # Any member fails one probe during an election, so a failure is reported only if it repeats.
        has_failed = any(each.state in FAILED_STATES for each in survey.members)
        if self._has_failed or not has_failed:
            self.members = [self._status(each) for each in survey.members]
        self._has_failed = has_failed
        return not has_failed

    def _survey(self, given: list[Address]) -> Survey:
        saved, cluster_id = list(self._known.voters.values()), self._known.cluster_id
        survey = self._surveyor.survey(given, saved, cluster_id)
        if any(each.status and each.address not in given + saved for each in survey.members):
            # The member may have started just after its given address was probed, which takes precedence.
            survey = self._surveyor.survey(given, saved, cluster_id)
        return survey

    def _follow(self, given: list[Address], survey: Survey) -> None:
        voters = [each for each in survey.members if not each.is_learner]
        found = {each.id: each.address for each in voters if each.status and each.address}
        # The given order comes first, because it decides between several members on this host.
        in_use = [each for each in dict.fromkeys((*given, *found.values())) if each in found.values()]
        self._etcd.members.use(in_use, [each for each in given if each not in in_use])
        saved = {each.id: self._known.voters[each.id] for each in voters if each.id in self._known.voters}
        known = _Known(frozenset(given), survey.cluster_id, saved | found)
        if known != self._known:
            self._known = known
            try:
                write_atomic(self._file, msgspec.json.encode(known).decode() + "\n")
            except (OSError, DwsError) as error:
                _log.warning("cannot save the members of etcd in %s: %s", self._file, error)

    def _load(self) -> _Known:
        try:
            known = msgspec.json.decode(self._file.read_bytes(), type=_Known)
        except FileNotFoundError:
            return _Known()
        except (OSError, msgspec.DecodeError) as error:
            _log.warning("ignoring the saved members of etcd in %s: %s", self._file, error)
            return _Known()
        # Other --peers may mean another etcd, and then the former one must not be used.
        return known if known.given == set(self._etcd.address.addresses) else _Known()

    def _status(self, member: ProbedMember) -> EtcdMemberStatus:
        address, status, cluster = member.address, member.status, self._etcd.address
        return EtcdMemberStatus(
            id=f"{member.id:x}",
            name=member.name[:_TEXT_MAX] or f"{member.id:x}",
            endpoint=(address.url(cluster.scheme) if address else member.peer_url)[:_TEXT_MAX],
            state=member.state.value,
            is_learner=member.is_learner,
            is_leader=member.is_leader,
            size_bytes=status.size_bytes if status else 0,
            quota_bytes=self._surveyor.quota_bytes(address) if address and member.is_healthy else 0,
            text=member.text[:_TEXT_MAX],
            is_managed=cluster.prefix == MANAGED_PREFIX,
        )
