"""Self-doubt: what set the pace of a run, the cluster or something else, and whether it measured a capacity.

What lives here: the bounds beyond which a run says more about its generator than about the cluster, and the
words for it. What must not: the figures themselves (analysis).
"""

from typing import Final

from loadgen import histogram
from loadgen.histogram import RATIO, SHORTEST_S
from loadgen.measured import ClientResult
from loadgen.reports.record import By, Limit, RunRecord

#: Of a core, for one client process. Python runs one thread at a time: at 1 there is nothing left.
BUSY_SHARE: Final = 0.9
#: A send is late from this on, in seconds; and so much of all sends may be.
LATE_S: Final = 0.005
LATE_SHARE: Final = 0.01
#: Of the cores of a machine that carries the generator and the cluster, both together.
FULL_SHARE: Final = 0.9
#: Of all threads, on average waiting for an answer.
WAITING_SHARE: Final = 0.9

#: In seconds: of less, start and end are too great a part.
SHORT_S: Final = 1.0
#: Of a core: a client process that used less was late for another reason than its own work.
IDLE_SHARE: Final = 0.5


def limit_of(report: RunRecord, nodes_cpu_share: float) -> Limit:
    """`nodes_cpu_share`: of all nodes that ran on the generator's own machine, in cores."""
    if not any(tally.requests for client in report.clients for tally in client.tallies.values()):
        return Limit("nothing", ["No request succeeded."])
    doubts = [*_busy_processes(report), *_full_machine(report, nodes_cpu_share), *_late_sends(report)]
    doubts += [(one.by, text) for one in report.doubts for text in one.because]
    doubts += [*_short(report), *_deaths(report)]
    if doubts:
        return Limit(doubts[0][0], [text for _, text in doubts])
    if report.plan.rate is not None:
        does = (
            f"the results show how the {report.target} performs at {report.plan.rate:g} requests per second"
        )
        return Limit("rate", [f"The request rate was fixed: {does}."])
    if report.is_paced:
        return Limit("rate", ["Stages or think time set the pace; response times exclude those pauses."])
    busiest = max(map(cpu_share, report.clients))
    unseen = [] if report.nodes or report.target != "cluster" else ["Node resource usage was not measured."]
    waiters = f"{report.plan.threads * len(report.clients):,} {waiters_of(report)}"
    return Limit(
        "cluster",
        [f"The generator was not the bottleneck: its busiest process used {busiest:.0%} of a core.",
         f"This is the {report.target}'s closed-loop throughput with {waiters}, one request at a time each.",
         *unseen],
    )  # fmt: skip


def waiters_of(report: RunRecord) -> str:
    """What waits for answers: the name of a flag, too."""
    return "connections" if report.target == "server" else "threads"


def cpu_share(client: ClientResult) -> float:
    return client.cpu_s / client.elapsed_s if client.elapsed_s > 0 else 0.0


def _busy_processes(report: RunRecord) -> list[tuple[By, str]]:
    shares = [cpu_share(client) for client in report.clients]
    busy = [share for share in shares if share > BUSY_SHARE]
    if not busy:
        return []
    said = f"{len(busy)} of {len(shares)} client processes used up to {max(busy):.2f} of a core"
    return [
        (
            "generator",
            f"{said}, and a Python process cannot use more than one core. Raise --clients, on a machine "
            "with enough cores.",
        )
    ]


def _late_sends(report: RunRecord) -> list[tuple[By, str]]:
    plain = [client.late for client in report.clients if client.late]
    sent, late = sum(one.count for one in plain), sum(map(_late, plain))
    if not late > LATE_SHARE * sent:
        return []
    waiters = waiters_of(report)
    said = f"{late / sent:.1%} of requests were sent more than {LATE_S * 1000:.0f} ms behind schedule"
    if _waiting_threads(report) > WAITING_SHARE:
        more = f"more {waiters} are needed (--{waiters})"
        why = f"either the rate exceeds the {report.target}'s capacity, or {more}"
        return [("threads", f"{said}, because nearly all {waiters} were waiting for responses: {why}.")]
    if max(map(cpu_share, report.clients)) < IDLE_SHARE:
        why = f"either all its {waiters} were briefly busy (raise --{waiters}), or it had to wait for the CPU"
        return [("threads", f"{said}, although the generator was mostly idle: {why}.")]
    return [("generator", f"{said}: the generator could not keep up with the rate.")]


def _short(report: RunRecord) -> list[tuple[By, str]]:
    elapsed_s = max(client.elapsed_s for client in report.clients)
    return [("short", f"Only {elapsed_s:.2f} s were measured.")] if elapsed_s < SHORT_S else []


def _deaths(report: RunRecord) -> list[tuple[By, str]]:
    died = [node.name for node in report.nodes if node.died_at_s is not None]
    return [("nodes", f"Some nodes were down for part of the run: {', '.join(died)}.")] if died else []


def _late(plain: histogram.Plain) -> int:
    return sum(count for index, count in plain.buckets if SHORTEST_S * RATIO**index >= LATE_S)


def _waiting_threads(report: RunRecord) -> float:
    """Of all threads, how many were on average waiting for an answer, by Little's law; 0 to 1."""
    waited_s = sum(tally.latency.total_s for client in report.clients for tally in client.tallies.values())
    waited_s -= sum(client.late.total_s for client in report.clients if client.late)
    waited_s += sum(client.thought_s for client in report.clients)
    had_s = sum(client.elapsed_s for client in report.clients) * report.plan.threads
    return waited_s / had_s if had_s > 0 else 0.0


def _full_machine(report: RunRecord, nodes_cpu_share: float) -> list[tuple[By, str]]:
    cores = report.machine.cores if report.machine else 0
    mine = sum(map(cpu_share, report.clients))
    if cores and nodes_cpu_share and mine + nodes_cpu_share >= FULL_SHARE * cores:
        used = f"the generator used {mine:.2f}, the cluster {nodes_cpu_share:.2f}"
        return [
            ("machine", f"The generator and the cluster shared {_cores(cores)}, with no idle time: {used}.")
        ]
    if cores and report.machine_cpu_share >= FULL_SHARE:
        rest = f"and the {report.target} or other processes used the rest"
        if nodes_cpu_share:
            rest = f"the cluster {nodes_cpu_share:.2f}, and other processes the rest"
        said = f"The machine's CPU was {report.machine_cpu_share:.0%} busy: of its {_cores(cores)},"
        return [("machine", f"{said} the generator used {mine:.2f}, {rest}.")]
    return []


def _cores(cores: int) -> str:
    return f"{cores} core{'s' if cores != 1 else ''}"
