"""One of two regions is lost, and comes back.

What lives here: the fault, and what is judged at each step of it. What must not: what runs where
(regions_cluster.py), and how copies are counted (census.py).

Clients are in both regions. Those that are cut off with theirs may wait and fail, but what they are told goes
into the same history. No request of any other may fail.
"""

import time
from functools import partial
from typing import ClassVar, Final

import msgspec

from dws.errors import NotFound
from dws.protocol.messages import DEAD, JOINING, ClusterStatus
from loadgen.drill import census
from loadgen.drill.fault import Fault
from loadgen.drill.regions_cluster import CLIENTS, HOSTS, NORTH, ROUND_TRIP_S, SOUTH, RegionsCluster
from loadgen.drill.report import time_text
from loadgen.drill.stage import WITHIN_S, Stage, is_repaired
from loadgen.drill.visitors import Visitor
from loadgen.drill.watch import NotObserved, state_of
from loadgen.drill.workload import VISIT, WRITE, Shape, Tally, Workload

#: (region, whether it is cut off rather than switched off). A region that goes twice running leads the first
#: time only, so these have each way with the leader and without.
_TURNS: Final = (
    *((NORTH, True), (SOUTH, False), (SOUTH, True), (NORTH, False)),
    *((NORTH, False), (SOUTH, True), (SOUTH, False), (NORTH, True)),
)
#: For so long before the fault it is counted where pages are read.
_CALM_S: Final = 5.0
_UPLOADS: Final = 40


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

    def _check_status(self, stage: Stage, step: str, gone: str = "") -> census.Census:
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
                    held = census.count(cluster.endpoint, asked, told.copies)
                except NotFound as error:  # by a removal that was under way
                    why = str(error)
                    continue
                after = census.as_told(stage.status())
                if held.is_between(census.as_told(told), after):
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
