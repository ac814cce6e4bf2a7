"""Probes that find out which members an etcd cluster has, where they respond, and whether they work.

An advertised URL is only a hint. It may be unreachable from here or, like `http://localhost:2379`, lead to
another member or another cluster. An address therefore counts for the member that responds there.
"""

import re
import time
from collections.abc import Iterable, Sequence
from typing import Final

from msgspec import Struct, field

from dws.errors import DwsError, Unreachable
from dws.protocol.etcd_states import MemberState
from dws.stores.etcd.address import EtcdAddress
from dws.stores.etcd.connection import AnyReply, Body, MemberLink, Reply, probe_read
from patterns.address import Address, is_ip

_TIMEOUT_S: Final = 2.0
_URLS_PER_MEMBER_MAX: Final = 4
_HOST_NAME: Final = re.compile(r"[\w-]{1,63}(\.[\w-]{1,63})*\.?", re.ASCII)
_QUOTA: Final = re.compile(rb"^etcd_server_quota_backend_bytes (\d+(?:\.\d+)?(?:e\+\d\d)?)$", re.MULTILINE)
_QUOTA_EVERY_S: Final = 600.0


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
