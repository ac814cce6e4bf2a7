"""The faults: what is done to the cluster in a round, how it shows that it happened, and what must follow.

What lives here: one class a fault, and the table of them. What must not: the steps (stage.py), the order of a
drill (drill.py), what is done to one of several balancers (leader_faults.py).

A round raises NotObserved where the fault, or what must follow from it, was not seen: a drill that does not
hurt proves nothing.
"""

import os
import shutil
import subprocess
import sys
from contextlib import ExitStack
from typing import ClassVar, Final

from dws.protocol.limits import GIB, LOCATE_MAX_NAMES, MIB
from dws.protocol.messages import ALIVE, DEAD, ClusterStatus
from dws.supervisor.node_group import BALANCER, WEBSERVER
from loadgen.connecting import connect
from loadgen.drill.agent_faults import HOST_FAULTS
from loadgen.drill.bodies import body
from loadgen.drill.cluster import DrillCluster
from loadgen.drill.disks import StalledDisk, damage
from loadgen.drill.fault import Fault
from loadgen.drill.gateway_faults import GatewayFails
from loadgen.drill.hosts_cluster import HostsCluster
from loadgen.drill.leader_faults import LeaderGone, LeadersHostGone, LeaderSplit
from loadgen.drill.line_faults import Line
from loadgen.drill.links import NotPossible
from loadgen.drill.pair_faults import PairCut
from loadgen.drill.region_faults import RegionLost
from loadgen.drill.relay import BACK, FORWARD
from loadgen.drill.report import time_text
from loadgen.drill.stage import SILENT_ROUTED_S, WITHIN_S, Stage
from loadgen.drill.visitors import BROWSER_BODY, BROWSER_PAGE, Browser, Visitor
from loadgen.drill.watch import NotObserved, server_of, state_of
from loadgen.drill.workload import READ, VISIT, WRITE, Shape, Workload

_VISITORS: Final = 2
_DAMAGED_PAGES: Final = 20
_ROT_BYTES: Final = 20_000
_ROT_BATCH: Final = 5
_FREE_ENOUGH: Final = MIB
_SMALL_DISK_BYTES: Final = GIB


class HostOff(Fault):
    title = "one of three hosts, each with etcd, balancer, web server and gateway, is switched off"
    cluster = HostsCluster
    _cluster: HostsCluster
    balancers_least = 3
    #: Slow enough for a history of some hours.
    rest_s = 0.1

    def preload(self, workload: Workload, endpoint: str) -> None:
        """Clients that read by HTTP come with the load."""
        cluster = self._cluster

        def urls() -> dict[str, float]:
            return cluster.urls

        for _ in range(_VISITORS):
            self.resources.enter_context(Visitor(workload, urls))
        if Browser.is_there():
            with connect(endpoint) as client:
                client.put({BROWSER_PAGE: BROWSER_BODY})
            browser = Browser(workload, urls, cluster.directory / "browser")
            self.resources.callback(browser.close)
            workload.jobs.append(browser.reload)

    def play(self, stage: Stage) -> None:
        """Each in turn; every second time round it stays off until its pages have their copies elsewhere."""
        cluster = self._cluster
        turn, before = divmod(stage.round.number - 1, len(cluster.hosts))
        number = 1 + before
        leads = stage.leader() in cluster.hosts[number]
        stage.strike(f"host {number} is switched off" + (" (it runs the leader)" if leads else ""))
        cluster.switch_off(number)
        stage.struck()
        stage.await_service(VISIT)
        stage.await_requests("without that host")
        if turn % 2:
            stage.await_repaired(goal=False)
        began = stage.workload.now()
        cluster.switch_on(number)
        stage.await_alive(began)
        cluster.open(number)
        stage.await_repaired(goal=False)


class Kill(Fault):
    title = "kill -9 of a web server, which stays down until its pages have two copies again"
    settled = True

    def play(self, stage: Stage) -> None:
        name = stage.victim()
        stage.strike(f"{name} is killed")
        stage.cluster.kill(name)
        stage.await_routed_away(name)
        stage.await_dead(name)
        stage.await_repaired()
        stage.bring_back(name)


class Hang(Fault):
    title = "SIGSTOP of a web server: its connections stay open, but it does not respond"
    settled = True

    def play(self, stage: Stage) -> None:
        name = stage.victim()
        stage.strike(f"{name} is paused (SIGSTOP)")
        stage.cluster.pause(name)
        stage.await_routed_away(name, SILENT_ROUTED_S)
        stage.await_dead(name)
        stage.await_repaired()
        began = stage.workload.now()
        stage.cluster.resume(name)
        stage.await_alive(began)


class Partition(Fault):
    title = "network partition of a web server: in both directions, outbound only or inbound only"
    proxies = WEBSERVER
    settled = True
    #: What it is called, and which ways are cut.
    KINDS: ClassVar = (
        ("cut off in both directions", (FORWARD, BACK)),
        ("cut off outbound: its heartbeats and responses are dropped", (BACK,)),
        ("cut off inbound: all traffic to it is dropped", (FORWARD,)),
    )

    def play(self, stage: Stage) -> None:
        name = stage.victim()
        what, ways = self.KINDS[(stage.round.number - 1) % len(self.KINDS)]
        towards, away = FORWARD in ways, BACK in ways
        stage.strike(f"{name} is {what}")
        stage.cluster.links.cut(name, *ways)
        # What the proxies had taken in goes on for a moment; then, on the ways that are cut, nothing.
        # Two failed probes tell of a server that is deaf, and beats on.
        stage.await_routed_away(name, SILENT_ROUTED_S if away else 2 * stage.cluster.config.probe_s + 3)
        if towards and away:
            before = stage.cluster.links.passed_bytes(name)
            stage.await_requests("during the partition")
            if stage.cluster.links.passed_bytes(name) != before:
                raise NotObserved(f"the partition failed: {name} still sent or received network traffic")
        if away:
            stage.await_dead(name)
        else:
            # It beats, so it is not dead; its copies count no more when it has been unhealthy for so long.
            stage.await_time(stage.cluster.config.dead_s)
        stage.await_repaired(goal=away)
        began = stage.workload.now()
        stage.cluster.links.heal(name)
        stage.await_alive(began)


class Wipe(Fault):
    title = "a web server is killed and comes back with an empty disk"
    settled = True

    def play(self, stage: Stage) -> None:
        name = stage.victim()
        server = server_of(stage.status(), name)
        if server is None or not server.pages:
            raise NotObserved(f"{name} stores no pages, so wiping it would test nothing")
        stage.strike(f"{name} is killed and its disk wiped")
        stage.cluster.kill(name)
        stage.await_routed_away(name)
        shutil.rmtree(stage.cluster.data(name))
        # Its name is free again once the one that it was is dead.
        stage.await_dead(name)
        stage.bring_back(name)
        fresh = server_of(stage.status(), name)
        if fresh is None or fresh.number == server.number:
            raise NotObserved(f"{name} came back with its old identity, so its disk was not wiped")
        stage.await_repaired()

        def is_filled(told: ClusterStatus) -> bool:
            found = server_of(told, name)
            return found is not None and found.pages > 0

        stage.watch.until(is_filled, f"pages to be copied to the new disk of {name}", WITHIN_S)
        with connect(stage.cluster.endpoint) as client:
            client.forget(name, server.number)


class Corrupt(Fault):
    """First all copies but one are damaged, of pages that have one too many: a cluster that drops that one
    without looking at the others has lost the page. Then one copy of some pages.
    """

    title = "silent data corruption on a web server's disk"
    # Without weights the loads of all servers are the same, and the copy too many is known: that of the
    # server with the highest number. It has to stay for so long as it takes to damage the others.
    config: ClassVar = {
        "weight_stored": 0.0,
        "weight_visits": 0.0,
        "weight_rtt": 0.0,
        "scrub_every_s": 20.0,
        "garbage_s": 15.0,
    }

    def preload(self, workload: Workload, endpoint: str) -> None:
        """Pages that the load does not read: for a while one copy of each is good, and that is to go."""
        names = [f"/drill/rot/{each:04d}" for each in range(4 * _DAMAGED_PAGES)]
        with connect(endpoint) as client:
            # Each put on another pair of servers.
            for some in (names[first : first + _ROT_BATCH] for first in range(0, len(names), _ROT_BATCH)):
                client.put({name: body(name, 0, _ROT_BYTES) for name in some})
        workload.initial |= dict.fromkeys(names, 0)

    def play(self, stage: Stage) -> None:
        self._all_but_one(stage)
        self._one_copy(stage)

    def _one_copy(self, stage: Stage) -> None:
        # Not stage.victim(): the server that came back may have dropped all that the load reads.
        held = self._holders(stage, self._names(stage, "/drill/steady/"))
        steady = {
            name: [page for page, on in held.items() if name in on] for name in stage.cluster.webservers
        }
        holders = [name for name, pages in steady.items() if pages]
        if not holders:
            raise NotObserved("no web server stores a page that the clients read")
        name = stage.rng.choice(holders)
        pages = steady[name][:_DAMAGED_PAGES]
        before = self._count(stage.status(), name)
        stage.strike(f"{len(pages)} pages are corrupted on {name}")
        self._damage(stage, name, pages)
        self._read(stage, pages)
        at = stage.watch.until(
            lambda told: self._count(told, name) >= before + len(pages),
            f"the corruption on {name} to be detected", WITHIN_S,
        )  # fmt: skip
        stage.round.notes.append(f"all corruption detected after {time_text(stage.since_strike(at))}")
        stage.await_repaired(goal=False)

    def _all_but_one(self, stage: Stage) -> None:
        told = stage.status()
        last = max((server for server in told.servers if server.state == ALIVE), key=lambda one: one.number)
        before = self._count_but(told, last.name)
        stage.strike(f"{last.name} is killed, and comes back when its pages have two copies again")
        stage.cluster.kill(last.name)
        stage.watch.until(
            lambda told: state_of(told, last.name) == DEAD, f"{last.name} to be declared dead", WITHIN_S
        )
        stage.await_repaired(goal=False)
        stage.cluster.start(last.name)
        # Copies too many stay for garbage_s after it has joined, however long its process took to start.
        begun = stage.workload.now()
        stage.await_alive(begun)
        names = self._names(stage, "/drill/rot/")
        held = {
            name: on for name, on in self._holders(stage, names).items() if last.name in on and len(on) > 2
        }
        pages = [*held][:_DAMAGED_PAGES]
        if not pages:
            raise NotObserved("no page is over-replicated")
        stage.strike(f"{len(pages)} pages are corrupted on every server except {last.name}")
        struck = self._damage_all_but(stage, last.name, {name: held[name] for name in pages})
        took_s = stage.workload.now() - begun
        stage.round.notes.append(f"corrupted {time_text(took_s)} after {last.name} came back")
        if took_s > stage.cluster.config.garbage_s:
            raise NotObserved(
                "the surplus copies may already have been removed; allow more time with --set garbage_s=30"
            )
        # Only a timer runs now. The full load returns before the surplus copies are checked and removed.
        stage.workload.light_until_s = begun + 0.9 * stage.cluster.config.garbage_s
        within_s = WITHIN_S + 2 * stage.cluster.config.garbage_s
        stage.watch.until(lambda told: not told.repair.surplus, "surplus copies to be removed", within_s)
        stage.await_repaired(goal=False)
        self._read(stage, pages)
        found = f"the corruption on servers other than {last.name} to be detected"
        stage.watch.until(
            lambda told: self._count_but(told, last.name) >= before + struck, found, WITHIN_S
        )  # fmt: skip

    def _names(self, stage: Stage, prefix: str) -> list[str]:
        """Some pages below a prefix, as many as one lookup takes."""
        names = [name for name in stage.workload.initial if name.startswith(prefix)]
        stage.rng.shuffle(names)
        return names[:LOCATE_MAX_NAMES]

    def _holders(self, stage: Stage, names: list[str]) -> dict[str, list[str]]:
        """On which servers each page lies. One question: copies too many are not there for long."""
        with connect(stage.cluster.endpoint) as client:
            stats = client.stat(names)
        return {
            name: [holder.name for holder in stat.holders]
            for name, stat in zip(names, stats, strict=True)
            if stat is not None
        }

    def _damage_all_but(self, stage: Stage, spared: str, pages: dict[str, list[str]]) -> int:
        """How many copies that were."""
        held: dict[str, list[str]] = {}
        for name, holders in pages.items():
            for holder in holders:
                if holder != spared:
                    held.setdefault(holder, []).append(name)
        for holder, names in held.items():
            self._damage(stage, holder, names)
        return sum(map(len, held.values()))

    def _damage(self, stage: Stage, server: str, pages: list[str]) -> None:
        shape, initial = stage.workload.shape, stage.workload.initial
        sizes = [shape.page_bytes if initial[name] else _ROT_BYTES for name in pages]
        bodies = [body(name, initial[name], size) for name, size in zip(pages, sizes, strict=True)]
        for name, hits in zip(pages, damage(stage.cluster.data(server), bodies), strict=True):
            if not hits:
                raise NotObserved(f"{name} was not found on the disk of {server}")

    def _read(self, stage: Stage, pages: list[str]) -> None:
        """What a reader gets is right all the same."""
        initial = stage.workload.initial
        with connect(stage.cluster.endpoint, timeout_s=WITHIN_S) as client:
            for name, data in client.get_many(pages).items():
                if data != body(name, initial[name], len(data)):
                    stage.round.problems.append(f"{name} was returned with wrong content")

    def _count_but(self, told: ClusterStatus, name: str) -> int:
        return sum(server.damaged for server in told.servers if server.name != name)

    def _count(self, told: ClusterStatus, name: str) -> int:
        server = server_of(told, name)
        return server.damaged if server else 0


class FullDisk(Fault):
    title = "another program fills a web server's disk"

    def __init__(self, seconds: float) -> None:
        super().__init__(seconds)
        self._victim = ""
        self._why_quota = ""

    def prepare(self, cluster: DrillCluster) -> None:
        self._victim = cluster.webservers[0]
        try:
            cluster.small_disk(self._victim, _SMALL_DISK_BYTES)
        except NotPossible as error:
            self._why_quota = str(error)

    def play(self, stage: Stage) -> None:
        name = self._victim
        if self._why_quota:
            stage.round.notes.append(f"simulated with a quota, because {self._why_quota}")
            self._by_quota(stage, name)
            return
        disk = stage.cluster.disks[name]
        stage.strike(f"the disk of {name} is filled up")
        disk.fill()
        if disk.free_bytes() > _FREE_ENOUGH:
            raise NotObserved(f"{disk.directory} still has {disk.free_bytes():,} bytes free")
        self._await_full(stage, name)
        told = server_of(stage.watch.last, name) if stage.watch.last else None
        if told is None or not told.disk_full:
            raise NotObserved(f"the cluster status does not report a full disk on {name}")
        disk.empty()
        self._await_room(stage, name)

    def _by_quota(self, stage: Stage, name: str) -> None:
        told = stage.watch.look()
        server = server_of(told, name) if told else None
        flags = ("--set", f"quota_bytes={server.bytes_stored if server else 0}")
        stage.strike(f"{name} is restarted with an exhausted quota")
        stage.cluster.kill(name)
        stage.cluster.set_argument(name, *flags)
        stage.cluster.start(name)
        self._await_full(stage, name)
        stage.cluster.kill(name)
        del stage.cluster.nodes[name].arguments[-len(flags) :]
        stage.bring_back(name)
        self._await_room(stage, name)

    def _await_full(self, stage: Stage, name: str) -> None:
        def is_full(told: ClusterStatus) -> bool:
            server = server_of(told, name)
            return server is not None and server.state == ALIVE and server.bytes_free < _FREE_ENOUGH

        at = stage.watch.until(is_full, f"{name} to report that it is full", WITHIN_S)
        stage.round.notes.append(f"reported as full after {time_text(stage.since_strike(at))}")
        stage.await_requests("while the disk was full")
        stage.await_repaired(goal=False)

    def _await_room(self, stage: Stage, name: str) -> None:
        def has_room(told: ClusterStatus) -> bool:
            server = server_of(told, name)
            return server is not None and server.state == ALIVE and server.bytes_free > _FREE_ENOUGH

        stage.watch.until(has_room, f"{name} to have free space again", WITHIN_S)
        stage.await_repaired(goal=False)


#: So long a disk stalls after that: a server that does not wait for the fsync acknowledges writes meanwhile.
_STALL_S: Final = 0.5


class BalancerKilled(Fault):
    title = "kill -9 of the balancer while its disk is slow; in even rounds a web server is down too"
    balancers_most = 1

    def play(self, stage: Stage) -> None:
        other = stage.victim() if stage.round.number % 2 == 0 else ""
        stage.strike("the balancer is killed" + (f" while {other} is down" if other else ""))
        if other:
            stage.cluster.kill(other)
            stage.await_routed_away(other)
        with StalledDisk(stage.cluster.data(BALANCER)):
            stage.await_stalled_requests()
            stage.await_time(_STALL_S)
            stage.cluster.kill(BALANCER)
        began = stage.workload.now()
        stage.cluster.start(BALANCER)
        self.await_answer(stage, began)
        if other:
            stage.await_requests("after the balancer restarted with a web server down")
            stage.bring_back(other)
        stage.await_alive(began)
        stage.await_repaired(goal=False)

    def await_answer(self, stage: Stage, began_s: float) -> None:
        at = stage.watch.until(lambda told: True, "the balancer to respond", WITHIN_S)
        stage.round.answering_s = at - began_s


#: So soon after a crash of the balancer reads and writes should go on.
_READ_AGAIN_S: Final = 2.0
_WRITE_AGAIN_S: Final = 3.0


class BalancerCrash(BalancerKilled):
    title = "kill -9 of the balancer with an immediate restart, as `dws cluster run` does"

    def play(self, stage: Stage) -> None:
        stage.strike("the balancer is killed and restarted")
        stage.cluster.kill(BALANCER)
        began = stage.workload.now()
        stage.cluster.start(BALANCER)
        self.await_answer(stage, began)
        stage.await_served(READ, _READ_AGAIN_S)
        stage.await_served(WRITE, _WRITE_AGAIN_S)
        stage.await_alive(began)
        stage.await_repaired(goal=False)


class BalancerDisk(BalancerKilled):
    title = "the balancer's disk is lost, and the catalog is rebuilt from the web servers' records"
    config: ClassVar = {"rebuild_quiet_s": 2.0}

    def shape(self, shape: Shape) -> Shape:
        """A rebuild cannot know what was removed, nor which of two puts at once was decided last."""
        return Shape(
            pages=shape.pages, page_bytes=shape.page_bytes, large_bytes=shape.large_bytes,
            threads=shape.threads, families=max(shape.families, shape.threads), removes=False, shared=False,
            timeout_s=2 * shape.timeout_s,
        )  # fmt: skip

    def play(self, stage: Stage) -> None:
        stage.strike("the balancer is killed and its disk lost")
        stage.cluster.kill(BALANCER)
        shutil.rmtree(stage.cluster.data(BALANCER))
        began = stage.workload.now()
        stage.cluster.set_argument(BALANCER, "--rebuild")
        stage.cluster.start(BALANCER)
        stage.cluster.drop_arguments(BALANCER, "--rebuild")
        self.await_answer(stage, began)
        told = stage.watch.look()
        if told is not None and not told.pages:
            stage.round.problems.append("the rebuilt catalog is empty")
        stage.await_alive(began)
        stage.await_repaired(goal=False)
        stage.await_requests("after the catalog rebuild")


class RandomKill(Fault):
    title = "kill -9 of a random process (including etcd, if used) with an immediate restart"

    def play(self, stage: Stage) -> None:
        name = stage.rng.choice([*stage.cluster.nodes])
        stalled = stage.rng.random() < 0.25 and name in stage.cluster.stores
        stage.strike(f"{name} is killed" + (", with its disk stalled" if stalled else ""))
        with ExitStack() as stack:
            if stalled:
                stack.enter_context(StalledDisk(stage.cluster.data(name)))
                stage.await_stalled_requests()
            stage.cluster.kill(name)
        stage.bring_back(name)
        stage.await_repaired(goal=False)


class Power(Fault):
    title = "kill -9 of every process at once, while all disks are slow"

    def play(self, stage: Stage) -> None:
        names = [*stage.cluster.nodes]
        stage.strike("all processes are killed")
        with ExitStack() as stack:
            for name in stage.cluster.stores:
                stack.enter_context(StalledDisk(stage.cluster.data(name)))
            stage.await_stalled_requests()
            stage.await_time(_STALL_S)
            stage.cluster.kill(*names)
        began = stage.workload.now()
        stage.cluster.start(*names)
        stage.await_alive(began)
        stage.await_repaired(goal=False)


#: Ends when its parent is gone: a signal may come between its start and the moment it is noted.
_LOOP: Final = "import os, sys\nwhile os.getppid() == int(sys.argv[1]): pass"


class Busy(Fault):
    title = "other processes saturate every CPU core; no server may be declared dead"

    def play(self, stage: Stage) -> None:
        cores = len(os.sched_getaffinity(0))
        stage.strike(f"{cores} processes saturate {cores} cores for {self.seconds:g} s")
        loops: list[subprocess.Popen[bytes]] = []
        try:
            command = [sys.executable, "-c", _LOOP, str(os.getpid())]
            # In sessions of their own: Ctrl-C reaches us alone, and we end them.
            loops.extend(subprocess.Popen(command, start_new_session=True) for _ in range(cores))
            self._look(stage)
            if any(loop.poll() is not None for loop in loops):
                raise NotObserved("one of the CPU-burning processes exited early")
        finally:
            for loop in loops:
                loop.kill()
                loop.wait()

    def _look(self, stage: Stage) -> None:
        until = stage.workload.now() + self.seconds
        dead: set[str] = set()
        suspected: set[str] = set()

        def note(told: ClusterStatus) -> None:
            for server in told.servers:
                if server.state == DEAD:
                    dead.add(server.name)
                elif server.state != ALIVE:
                    suspected.add(server.name)

        stage.watch.until(
            lambda told: stage.workload.now() >= until, "the CPU load to end", self.seconds + WITHIN_S, note
        )
        stage.round.notes.append(f"servers suspected of failure: {', '.join(sorted(suspected)) or 'none'}")
        stage.round.problems += [f"{name} was declared dead although it was running" for name in sorted(dead)]


FAULTS: Final[dict[str, type[Fault]]] = {
    "kill": Kill,
    "hang": Hang,
    "partition": Partition,
    "wipe": Wipe,
    "corrupt": Corrupt,
    "full-disk": FullDisk,
    "balancer": BalancerKilled,
    "balancer-crash": BalancerCrash,
    "balancer-disk": BalancerDisk,
    "leader": LeaderGone,
    "leader-host": LeadersHostGone,
    "split": LeaderSplit,
    "hosts": HostOff,
    "random": RandomKill,
    "power": Power,
    "busy": Busy,
    "line": Line,
    "pair": PairCut,
    "region": RegionLost,
    "gateways": GatewayFails,
}

NODES_LAYOUT: Final = "nodes"
HOSTS_LAYOUT: Final = "hosts"
#: The faults of each value of --layout.
LAYOUTS: Final = {NODES_LAYOUT: FAULTS, HOSTS_LAYOUT: HOST_FAULTS}
