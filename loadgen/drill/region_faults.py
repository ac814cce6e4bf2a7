"""One of two regions is lost, and comes back.

Clients are in both regions. Those that are cut off with theirs may wait and fail, but what they are told goes
into the same history. No request of any other may fail.
"""

import time
from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import closing
from functools import partial
from typing import Any, ClassVar, Final, NamedTuple

import msgspec

from dws.errors import NotFound
from dws.protocol.limits import CHUNK_BYTES, LOCATE_MAX_NAMES
from dws.protocol.messages import DEAD, JOINING, ClusterStatus
from dws.supervisor.node_group import ETCD, GATEWAY
from loadgen.connecting import connect
from loadgen.drill.fault import Fault
from loadgen.drill.hosts_cluster import HostsCluster, url_of
from loadgen.drill.readback import Reader
from loadgen.drill.report import time_text
from loadgen.drill.stage import WITHIN_S, Stage, is_repaired
from loadgen.drill.visitors import Visitor
from loadgen.drill.watch import NotObserved, state_of
from loadgen.drill.workload import VISIT, WRITE, Shape, Tally, Workload
from patterns.zeromq import interrupts

NORTH: Final = "north"
SOUTH: Final = "south"
ROUND_TRIP_S: Final = 0.04
#: The hosts of each region that have nodes, and the one of its clients.
HOSTS: Final = {NORTH: (1, 2), SOUTH: (3,)}
CLIENTS: Final = {NORTH: 5, SOUTH: 6}
_THIRD_PLACE: Final = 4
_REGION_OF: Final = {host: region for region in HOSTS for host in (*HOSTS[region], CLIENTS[region])}

#: (region, whether it is cut off rather than switched off). A region that goes twice running leads the first
#: time only, so these have each way with the leader and without.
_TURNS: Final = (
    *((NORTH, True), (SOUTH, False), (SOUTH, True), (NORTH, False)),
    *((NORTH, False), (SOUTH, True), (SOUTH, False), (NORTH, True)),
)
#: For so long before the fault it is counted where pages are read.
_CALM_S: Final = 5.0
_UPLOADS: Final = 40


class RegionsCluster(HostsCluster):
    """Two regions, of which either may go, and a third place with a member of etcd and the drill itself.

    Each region has two web servers, so that it can take uploads alone: in the north on two hosts, in the
    south on one. Its clients have a host of their own, which is never switched off.
    """

    sites = _REGION_OF
    round_trip_s = ROUND_TRIP_S

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        first, second, third = self.balancers
        self.hosts = {
            1: [f"{ETCD}-1", first, "web-1", f"{GATEWAY}-1"],
            2: [second, "web-2"],
            3: [f"{ETCD}-2", third, "web-3", "web-4", f"{GATEWAY}-2"],
            _THIRD_PLACE: [f"{ETCD}-3"],
            **{host: [] for host in CLIENTS.values()},
        }
        self.webservers = ["web-1", "web-2", "web-3", "web-4"]

    def region_of(self, name: str) -> str:
        """Of a balancer, web server or gateway."""
        return _REGION_OF[self.host_of(name)]

    def urls_for(self, region: str) -> dict[str, float]:
        """Where its visitors are sent: to its own gateway, unless that is switched off."""
        urls = self.urls
        return {url: urls[url] for url in map(url_of, HOSTS[region]) if url in urls} or urls


class Census(NamedTuple):
    """Pages: by their live copies; with too few, but one; with enough, which are all in one region."""

    none: int
    one: int
    two: int
    more: int
    missing: int
    too_near: int

    def __str__(self) -> str:
        copies = f"{self.none}/{self.one}/{self.two}/{self.more}"
        return (
            f"{copies} pages with 0/1/2/3+ copies, {self.missing} to repair, {self.too_near} in only one "
            "region"
        )

    def is_between(self, before: "Census", after: "Census") -> bool:
        """Counting takes time, in which copies come and go. Where none did, all three must be the same."""
        return all(min(ends) <= own <= max(ends) for own, *ends in zip(self, before, after, strict=True))


def as_told(told: ClusterStatus) -> Census:
    none, one, two, more = told.page_copies
    return Census(none, one, two, more, told.repair.missing, told.separation.too_near)


def as_held(pages: Iterable[list[str]], wanted: int) -> Census:
    """pages: of each, the region of every copy."""
    by_copies: Counter[int] = Counter()
    missing = too_near = 0
    for regions in pages:
        by_copies[min(len(regions), 3)] += 1
        missing += 0 < len(regions) < wanted
        too_near += len(regions) >= wanted and len(set(regions)) == 1
    return Census(by_copies[0], by_copies[1], by_copies[2], by_copies[3], missing, too_near)


def count(endpoint: str, regions: Mapping[int, str], wanted: int) -> Census:
    """Ask every web server for every page; of the balancer only the names and versions are taken.

    regions: of the servers that are to be asked, by number. Raises NotFound if a page goes meanwhile."""
    with connect(endpoint) as client:
        names = [record.name for record in client.list()]
    held: dict[str, list[str]] = {name: [] for name in names}
    with closing(Reader(endpoint)) as reader:
        for first in range(0, len(names), LOCATE_MAX_NAMES):
            # Of a large page the beginning shows that it is there.
            pages = [
                msgspec.structs.replace(page, size=min(page.size, CHUNK_BYTES + 1))
                for page in reader.locate(names[first : first + LOCATE_MAX_NAMES])
            ]
            for server, region in regions.items():
                interrupts.check()
                for name, data in reader.read(server, pages).items():
                    if data is not None:
                        held[name].append(region)
    return as_held(held.values(), wanted)


class RegionLost(Fault):
    title = "one of two regions, which are 40 ms apart, is cut off or switched off"
    cluster = RegionsCluster
    _cluster: RegionsCluster
    balancers_least = balancers_most = 3
    rounds = 4
    #: So many processes leave little for a load.
    rest_s = 0.05
    #: Time to count the copies before repair begins.
    config: ClassVar = {"repair_after_s": 4.0}

    def shape(self, shape: Shape) -> Shape:
        """Each region has a client that writes."""
        return msgspec.structs.replace(shape, threads=max(shape.threads, len(CLIENTS)))

    def preload(self, workload: Workload, endpoint: str) -> None:
        cluster = self._cluster
        workload.places = {region: partial(cluster.lan.on, host) for region, host in CLIENTS.items()}
        for _ in CLIENTS:
            self.resources.enter_context(Visitor(workload, lambda: cluster.urls_for(workload.place)))

    def play(self, stage: Stage) -> None:
        region, is_cut = _TURNS[(stage.round.number - 1) % len(_TURNS)]
        self._check_distance()
        self._count_reads(stage)
        self._check_status(stage, "before")
        # The round's own tally begins with the fault.
        stage.round.problems += [f"failed before the fault: {each}" for each in stage.workload.tally.errors]
        leads = self._cluster.region_of(stage.leader()) == region
        stage.strike(
            f"{region}{' (with the leader)' if leads else ''} is {'cut' if is_cut else 'switched'} off"
        )
        back_at = self._cut_off(stage, region) if is_cut else self._switch_off(stage, region)
        self._mend(stage, back_at)
        if is_cut:
            stage.round.notes += _cut_off_notes(region, stage.workload.excused)
        if failed := stage.workload.tally.failed[WRITE]:
            stage.round.problems.append(f"{failed:,} writes failed")

    # -- the steps -----------------------------------------------------------------------------------

    def _cut_off(self, stage: Stage, region: str) -> float:
        """Until it is in sync again. Returns when its line came back."""
        with stage.workload.excusing(region):
            self._cluster.lan.cut_off(region)
            try:
                self._do_without(stage, region)
            finally:
                self._cluster.lan.reconnect(region)
            back_at = stage.workload.now()
            stage.round.notes.append(f"the link was down for {time_text(stage.since_strike(back_at))}")
            stage.await_alive(back_at)
        return back_at

    def _switch_off(self, stage: Stage, region: str) -> float:
        """Until it is in sync again. Returns when it was switched on."""
        self._cluster.switch_off(*HOSTS[region])
        self._do_without(stage, region)
        back_at = stage.workload.now()
        self._cluster.switch_on(*HOSTS[region])
        stage.await_alive(back_at)
        self._cluster.open(*HOSTS[region])
        return back_at

    def _do_without(self, stage: Stage, region: str) -> None:
        stage.struck()
        stage.await_service(VISIT)
        gone = [name for name in self._cluster.webservers if self._cluster.region_of(name) == region]

        def are_missed(told: ClusterStatus) -> bool:
            """A new leader takes them to be joining at first."""
            return all(state_of(told, name) in (JOINING, DEAD) for name in gone)

        stage.watch.until(are_missed, f"the servers in {region} to be marked as down", WITHIN_S)
        self._check_status(stage, "lost", region)
        stage.await_repaired(goal=False)
        self._upload(stage)
        self._check_status(stage, "repaired", region)

    def _upload(self, stage: Stage) -> None:
        """Pages that nobody overwrites, so that only mending can bring them to the other region."""
        stage.workload.store([f"/drill/meanwhile/{stage.round.number}/{each}" for each in range(_UPLOADS)])

    def _mend(self, stage: Stage, back_at: float) -> None:
        at = stage.watch.until(_is_apart, "a copy of every page in each region", 2 * WITHIN_S)
        stage.round.notes.append(
            f"every page was in both regions {time_text(at - back_at)} after the region came back"
        )
        self._check_status(stage, "back")
        stage.await_settled()
        if too_near := self._check_status(stage, "settled").too_near:
            stage.round.problems.append(
                f"{too_near:,} pages are in only one region after surplus copies were removed"
            )

    # -- what is measured and judged -----------------------------------------------------------------

    def _check_distance(self) -> None:
        began = time.monotonic()
        is_reached = self._cluster.reaches(CLIENTS[NORTH], HOSTS[SOUTH][0])
        if not is_reached or time.monotonic() - began < ROUND_TRIP_S:
            raise NotObserved(
                "the regions are not connected with the expected round-trip time of "
                f"{time_text(ROUND_TRIP_S)}"
            )

    def _count_reads(self, stage: Stage) -> None:
        before = stage.workload.served()
        stage.await_time(_CALM_S)
        stage.await_requests("before the fault")
        for (region, server), pages in (stage.workload.served() - before).items():
            if self._cluster.region_of(server) == region:
                stage.round.near_reads += pages
            else:
                stage.round.far_reads += pages

    def _check_status(self, stage: Stage, step: str, gone: str = "") -> Census:
        """Word of a copy or a drop may be on its way, so what differs is counted again, for a while."""
        cluster, load = self._cluster, stage.workload
        give_up = load.now() + WITHIN_S
        counts, why = 0, ""
        with load.only_reading():
            while load.now() < give_up:
                counts += 1
                told = stage.status()
                regions = {server.number: cluster.region_of(server.name) for server in told.servers}
                asked = {number: region for number, region in regions.items() if region != gone}
                try:
                    held = count(cluster.endpoint, asked, told.copies)
                except NotFound as error:  # by a removal that was under way
                    why = str(error)
                    continue
                after = as_told(stage.status())
                if held.is_between(as_told(told), after):
                    stage.round.notes.append(f"{step}: {held}; matches the cluster status (attempt {counts})")
                    return held
                why = f"the cluster status reports {after}, but the web servers have {held}"
        raise NotObserved(f"{step}: {why}")


def _is_apart(told: ClusterStatus) -> bool:
    return is_repaired(told) and not told.separation.too_near


def _cut_off_notes(region: str, seen: Tally) -> list[str]:
    slowest = ", ".join(f"{kind} {time_text(took_s)}" for kind, took_s in sorted(seen.slowest_s.items()))
    one_of_a_kind = {error.partition(" after ")[0]: error for error in seen.errors}
    return [
        f"in {region}: {seen.requests:,} requests, {seen.failed.total():,} failed; slowest: {slowest}",
        *(f"  {error}" for error in one_of_a_kind.values()),
    ]
