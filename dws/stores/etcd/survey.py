"""Finds out which members an etcd cluster has, where they respond, and whether they work.

An advertised URL is only a hint. It may be unreachable from here or, like `http://localhost:2379`, lead to
another member or another cluster. An address therefore counts for the member that responds there.

A thread keeps a balancer's etcd client pointed at the current members, and reports their health. The members'
addresses are saved, so a balancer can start after all members in its --peers were replaced. A saved address
is used only after a probe has found the same cluster there.
"""

import logging
import re
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct, field

from dws.errors import DwsError, Unreachable
from dws.protocol.etcd_states import FAILED_STATES, MemberState
from dws.protocol.messages import EtcdMemberStatus
from dws.runtime.files.atomic_files import write_atomic
from dws.stores.etcd.address import MANAGED_PREFIX, EtcdAddress
from dws.stores.etcd.connection import AnyReply, Body, MemberLink, Reply, probe_read
from dws.stores.etcd.store import Etcd
from patterns.address import Address, is_ip

_TIMEOUT_S: Final = 2.0
_URLS_PER_MEMBER_MAX: Final = 4
_HOST_NAME: Final = re.compile(r"[\w-]{1,63}(\.[\w-]{1,63})*\.?", re.ASCII)
_QUOTA: Final = re.compile(rb"^etcd_server_quota_backend_bytes (\d+(?:\.\d+)?(?:e\+\d\d)?)$", re.MULTILINE)
_QUOTA_EVERY_S: Final = 600.0

_log = logging.getLogger("dws.peers")

_FILE: Final = "etcd-members.json"
_EVERY_S: Final = 5.0
_RESTING_EVERY_S: Final = 30.0
_AFTER_FAILURE_S: Final = 1.0
#: A balancer that steps down does not wait longer than this for the probe of a dead host.
_CLOSE_S: Final = 0.2
_TEXT_MAX: Final = 200


class Status(Reply, frozen=True):
    """A member's own report. `leader` is 0 if it knows no leader, and `errors` has the cluster's alarms."""

    leader: int = 0
    version: str = ""
    is_learner: bool = field(default=False, name="isLearner")
    size_bytes: int = field(default=0, name="dbSize")
    used_bytes: int = field(default=0, name="dbSizeInUse")
    errors: tuple[str, ...] = ()


class _Listed(Struct, frozen=True):
    id: int = field(name="ID")
    name: str = ""
    peer_urls: tuple[str, ...] = field(default=(), name="peerURLs")
    client_urls: tuple[str, ...] = field(default=(), name="clientURLs")
    is_learner: bool = field(default=False, name="isLearner")


class _MemberList(Reply, frozen=True):
    members: tuple[_Listed, ...]


class ProbedMember(Struct, frozen=True):
    """An etcd member as the probes found it.

    Attributes:
        name: Empty until the member has started for the first time.
        address: Where the member responded or, without `status`, where it was expected.
        text: Why the member is not healthy.
    """

    id: int
    name: str
    peer_url: str
    is_learner: bool
    state: MemberState
    address: Address | None = None
    status: Status | None = None
    text: str = ""

    @property
    def is_healthy(self) -> bool:
        return self.state == MemberState.HEALTHY

    @property
    def is_leader(self) -> bool:
        return self.is_healthy and self.status is not None and self.status.leader == self.id


class Survey(Struct, frozen=True):
    cluster_id: int
    members: tuple[ProbedMember, ...]


class _Probe(Struct, frozen=True):
    """The result of probing one address. `status` is None if nothing responded."""

    status: Status | None
    error: str = ""

    def is_from(self, cluster_id: int, member_id: int) -> bool:
        header = self.status.header if self.status else None
        return header is not None and (header.cluster_id, header.member_id) == (cluster_id, member_id)


class Surveyor:
    """A prober of etcd members, for one thread. Its connections are not shared with the balancer's log."""

    def __init__(self, cluster: EtcdAddress) -> None:
        self._cluster = cluster
        self._links: dict[Address, MemberLink] = {}
        self._quotas: dict[Address, tuple[int, float]] = {}

    def survey(self, given: Sequence[Address], known: Sequence[Address] = (), known_id: int = 0) -> Survey:
        """Return the current members. Raise Unreachable if no member with a quorum responds.

        The `given` addresses determine the cluster. If none of them responds, it is the cluster `known_id`,
        whose members were last seen at the `known` addresses.
        """
        probes = {address: self._probe(address) for address in dict.fromkeys((*given, *known))}
        ids = (status.header.cluster_id for each in given if (status := probes[each].status))
        cluster_id = next(ids, known_id)
        listed = self._member_list(cluster_id, probes)
        is_given_silent = any(probes[each].status is None for each in given)
        members = tuple(self._member(each, cluster_id, probes, is_given_silent) for each in listed)
        for address in self._links.keys() - probes.keys():
            self._links.pop(address).close()
            self._quotas.pop(address, None)
        return Survey(cluster_id, members)

    def quota_bytes(self, address: Address) -> int:
        """Return the size limit of the database at `address`, or 0 if the member does not publish it."""
        quota_bytes, valid_until = self._quotas.get(address, (0, 0.0))
        if time.monotonic() >= valid_until:
            try:
                found = _QUOTA.search(self._link(address).metrics(_TIMEOUT_S))
            except DwsError:
                return quota_bytes  # a proxy in front of etcd may not pass the metrics on
            quota_bytes = int(float(found[1])) if found else 0
            self._quotas[address] = quota_bytes, time.monotonic() + _QUOTA_EVERY_S
        return quota_bytes

    def call(
        self, address: Address, path: str, body: Body, kind: type[AnyReply], timeout_s: float = _TIMEOUT_S
    ) -> AnyReply:
        """Send a request to the member at `address` and to no other."""
        return self._link(address).call(path, body, kind, _TIMEOUT_S, timeout_s)

    def close(self) -> None:
        for link in self._links.values():
            link.close()

    def _link(self, address: Address) -> MemberLink:
        if address not in self._links:
            self._links[address] = MemberLink(address, self._cluster)
        return self._links[address]

    def _probe(self, address: Address) -> _Probe:
        status = None
        try:
            status = self.call(address, "maintenance/status", {}, Status)
            if not status.leader:
                return _Probe(status, "it has no contact with an etcd leader")
            if not status.is_learner:
                self.call(address, "kv/range", probe_read(self._cluster), Reply)
        except DwsError as error:
            return _Probe(status, str(error))
        return _Probe(status)

    def _member_list(self, cluster_id: int, probes: dict[Address, _Probe]) -> list[_Listed]:
        """Return the list of a voter that has just served a linearizable read, and so is up to date."""
        for address, probe in probes.items():
            status = probe.status
            if status and status.header.cluster_id == cluster_id and not (probe.error or status.is_learner):
                listed = self.call(address, "cluster/member/list", {}, _MemberList).members
                return sorted(listed, key=lambda each: each.name)
        reasons = (f"{each}: {probe.error or 'no voter of this cluster'}" for each, probe in probes.items())
        raise Unreachable(f"etcd has no reachable quorum ({'; '.join(reasons)})")

    def _member(
        self, listed: _Listed, cluster_id: int, probes: dict[Address, _Probe], is_given_silent: bool
    ) -> ProbedMember:
        """Find a member at the addresses probed so far or at its own URLs, which are added to `probes`."""
        identity = listed.id, listed.name, next(iter(listed.peer_urls), ""), listed.is_learner
        advertised = _addresses(listed.client_urls[:_URLS_PER_MEMBER_MAX], self._cluster.scheme)
        for address in (*probes, *advertised):
            probe = probes[address] = probes.get(address) or self._probe(address)
            if probe.is_from(cluster_id, listed.id):
                state = MemberState.STUCK if probe.error else MemberState.HEALTHY
                return ProbedMember(*identity, state, address, probe.status, probe.error)
        if not listed.client_urls:
            return ProbedMember(*identity, MemberState.DOWN, text="it was added, but has never started")
        for address in advertised:
            if probes[address].status is None:
                return ProbedMember(*identity, MemberState.DOWN, address, text=probes[address].error)
        state = MemberState.DOWN if is_given_silent else MemberState.UNKNOWN
        return ProbedMember(*identity, state, text=f"it is not at its advertised {listed.client_urls[0]}")


def _addresses(urls: Iterable[str], scheme: str) -> list[Address]:
    """Return the addresses of the valid URLs with this scheme, so that TLS is never given up."""
    addresses = []
    for url in urls:
        try:
            address = Address.parse(url)
        except ValueError:
            continue  # such as the path of a Unix socket
        if url.startswith(f"{scheme}://") and (is_ip(address.host) or _HOST_NAME.fullmatch(address.host)):
            addresses.append(address)
    return addresses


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
