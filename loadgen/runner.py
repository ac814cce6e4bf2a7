"""A run: client processes, started together, watched, stopped, their results in one report.

What lives here: looking the site over, and the course of a run. What must not: the processes and the pipes
to them (clients), the load itself (worker), the draw (plan), the judgement (report).
"""

import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

import dws
from dws.errors import ConfigError, DwsError
from dws.protocol.limits import BATCH_MAX_BYTES, GET_MAX_BYTES
from dws.protocol.names import name_error
from loadgen.clients import UNREACHABLE, Conversation, OnProgress, Process, RunError
from loadgen.connecting import connect
from loadgen.credentials import masked
from loadgen.http_access import ANONYMOUS, Access, no_answer
from loadgen.http_requests import HttpRequests
from loadgen.http_scenario import check_url, is_gateway, servers_behind
from loadgen.plan import Plan, PlanError, file_of, in_order_of_popularity, upload_name
from loadgen.reports.report import Report
from loadgen.resources import Watch, cores_busy, load_book, machine
from loadgen.talk import Work
from loadgen.traces import VERSION, Header, check_recordable, downloads_of, merge
from patterns.zeromq import interrupts

#: For processes to start and connect, beyond what one request may take.
START_WITHIN_S: Final = 30.0
#: A client process with a custom scenario is frozen if it is silent for this long beyond the timeout.
FROZEN_S: Final = 15.0
#: From the word to the start, so that it has reached all.
HEAD_START_S: Final = 0.05


class Site(Struct):
    """What there is to load. `names`: the most popular first; `too_large`: pages left out; `rounds`: what
    downloads ask for in turn, if a file says so."""

    servers: list[str]
    names: list[str]
    too_large: int = 0
    rounds: list[list[str]] = []


# -- before -----------------------------------------------------------------------------------


def survey(
    balancer: str,
    plan: Plan,
    wanted: Sequence[str] | None = None,
    timeout_s: float = 10.0,
    http: str = "",
    access: Access = ANONYMOUS,
) -> Site:
    """Ask the cluster for its servers and pages.

    wanted: choose from these alone, in their order.
    http: the URL that the load will go to. Then the balancer is asked only for what this and `wanted` do not
        tell, so that other HTTP servers can be loaded, too.
    RunError, `unreachable`, if nobody answers; PlanError if there are no such pages.
    """
    rounds: list[list[str]] = []
    if (source := file_of(plan.choice)) and plan.request != "upload":
        if wanted is not None:
            raise PlanError(
                f"--names cannot be combined with --choice {plan.choice!r}: both list the pages to request"
            )
        rounds = downloads_of(source, plan.files)
        wanted = [name for names in rounds for name in names]
    site = _survey(balancer, plan, wanted, timeout_s, http, access)
    site.rounds = rounds
    return site


def _survey(
    balancer: str, plan: Plan, wanted: Sequence[str] | None, timeout_s: float, http: str, access: Access
) -> Site:
    if http:
        servers = _behind(http, timeout_s, access)
        if plan.request == "upload":
            return Site(servers, [])
        if wanted is not None:
            return Site(servers, _checked(wanted))
    try:
        with connect(balancer, timeout_s=timeout_s) as client:
            servers = [server.name for server in client.status().servers if server.state == "alive"]
            if plan.request == "upload":
                return Site(servers, [])
            if wanted is not None:
                return Site(servers, _known(client, wanted))
            found = {record.name: record.size for record in client.list()}
    except ConfigError as error:
        raise PlanError(str(error)) from error
    except DwsError as error:
        raise RunError(str(error), unreachable=type(error).__name__ in UNREACHABLE) from error
    if not found:
        raise PlanError(f"{balancer} has no pages to download; upload some first with `dws put DIRECTORY`")
    names = [name for name, size in found.items() if size <= GET_MAX_BYTES]
    return Site(servers, in_order_of_popularity(names, plan.seed), too_large=len(found) - len(names))


def leads_to_cluster(url: str, timeout_s: float = 10.0, access: Access = ANONYMOUS) -> bool:
    """Whether a dws gateway answers at a URL, or something else. RunError, `unreachable`, if nobody does."""
    with _answering(url):
        return is_gateway(check_url(url), timeout_s, access)


def _behind(url: str, timeout_s: float, access: Access) -> list[str]:
    """The servers behind a gateway."""
    with _answering(url):
        return sorted(servers_behind(check_url(url), timeout_s, access).values())


@contextmanager
def _answering(url: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise RunError(no_answer(url, error), unreachable=True) from error


def _checked(wanted: Sequence[str]) -> list[str]:
    """These names, each once; PlanError if one is no name."""
    if not wanted:
        raise PlanError("the list of names is empty")
    faults = [(name, fault) for name in wanted if (fault := name_error(name))]
    if faults:
        raise PlanError(f"invalid page name {faults[0][0]!r} in the list of names: it {faults[0][1]}")
    return list(dict.fromkeys(wanted))


def _known(client: "dws.Client", names: Sequence[str]) -> list[str]:
    wanted = _checked(names)
    missing = [name for name, stat in zip(wanted, client.stat(wanted), strict=True) if stat is None]
    if missing:
        raise PlanError(
            f"{len(missing):,} of {len(wanted):,} names are not in the cluster; the first is {missing[0]}"
        )
    return wanted


def files_below(directory: Path, plan: Plan, prefix: str) -> list[tuple[str, str]]:
    """(path below `directory`, path) of every file; PlanError where one could not be uploaded."""
    found: list[tuple[str, str]] = []
    sizes: list[int] = []
    longest = upload_name(prefix, plan.clients, plan.threads, plan.count or 10**9, "")
    for path in sorted(directory.rglob("*")):
        leaf = path.relative_to(directory).as_posix()
        if path.is_symlink() or not (path.is_file() or path.is_dir()):
            raise PlanError(f"{path} is not a regular file; symbolic links and devices cannot be uploaded")
        if path.is_file():
            fault = name_error(longest + leaf)
            if fault:
                raise PlanError(f"{leaf!r} in {directory} is not a valid page name: it {fault}")
            found.append((leaf, str(path)))
            sizes.append(path.stat().st_size)
    if not found:
        raise PlanError(f"{directory} contains no files to upload")
    most = sum(sorted(sizes)[-plan.files :])
    if plan.files > 1 and most > BATCH_MAX_BYTES:
        raise PlanError(
            f"{plan.files} files from {directory} can total {most:,} bytes, which exceeds the batch size "
            f"limit of {BATCH_MAX_BYTES:,} bytes; lower --files"
        )
    return found


# -- a run ---------------------------------------------------------------------------------------------


def run(
    plan: Plan,
    site: Site,
    balancer: str,
    *,
    files: Sequence[tuple[str, str]] = (),
    prefix: str = "/load",
    http: str = "",
    access: Access = ANONYMOUS,
    timeout_s: float = 10.0,
    start_at: datetime | None = None,
    idle_s: float = 1.0,
    record: Path | None = None,
    on_progress: OnProgress | None = None,
) -> Report:
    """Make the load and report. A signal ends it early, with what was measured until then; before the load
    has begun by KeyboardInterrupt.

    http: ask at this URL, a gateway's or any other HTTP server's, instead of the balancer, a GET or PUT
        for each page. The site comes from `survey` with the same URL and `access`.
    start_at: when to begin to count, so that runners on several machines begin together (plan.when reads it
        from text); the plan's warm-up comes before it. None: as soon as all is ready.
    idle_s: how long to look at the cluster at rest, before anything is asked of it, for its nodes' idle use.
        0: its nodes are not looked at at all, under load neither.
    record: a file for the trace of the run's requests. See traces.
    on_progress: called now and then with the seconds since the start, negative before it, and the sum
        over all clients.
    RunError if a client process cannot start or ends early, if `start_at` has passed when all are ready, or
    if the trace cannot be written.
    """
    if plan.request != "upload" and not site.rounds and plan.files > len(site.names):
        raise PlanError(
            f"each request needs {plan.files} pages, but there are only {len(site.names):,} to choose from"
        )
    http = check_url(http) if http else ""
    work = Work(
        plan, 0, balancer, timeout_s, site.names, list(files), prefix, http, rounds=site.rounds, access=access
    )
    watch = Watch(balancer, gateway=http) if idle_s else None
    if record:
        check_recordable(plan)
        try:
            with interrupts.scratch("dws-trace-", record.parent) as parts:
                work.record = str(parts)
                report = _run(work, watch, idle_s, start_at, on_progress)
                merge(parts, record, Header(VERSION, report.made_by, report.started, plan=plan))
        except OSError as error:
            raise RunError(f"cannot write the trace {record}: {error.strerror or error}") from error
    else:
        report = _run(work, watch, idle_s, start_at, on_progress)
    report.servers = site.servers
    report.http = http
    report.prefix = prefix if plan.request != "download" else ""
    report.book = load_book(balancer) if watch else []
    return report


def run_http(
    plan: Plan,
    requests: HttpRequests,
    url: str,
    *,
    timeout_s: float = 10.0,
    start_at: datetime | None = None,
    on_progress: OnProgress | None = None,
) -> Report:
    """As `run`, against any HTTP server: no cluster is asked for anything.

    Each client process keeps `plan.threads` connections. url: what to call it in the report.
    """
    work = Work(plan, 0, "", timeout_s, [], [], "", requests=requests)
    report = _run(work, None, 0.0, start_at, on_progress)
    report.http = masked(url)
    report.target = "server"
    return report


def run_scenario(
    plan: Plan,
    scenario: str,
    endpoint: str,
    *,
    options: Mapping[str, str] | None = None,
    names: Sequence[str] = (),
    timeout_s: float = 10.0,
    start_at: datetime | None = None,
    on_progress: OnProgress | None = None,
) -> Report:
    """As `run`, against a service that need not be a dws cluster: see router_scenario.

    scenario: `package.module:name` or `path/to/file.py:name`, which every client process imports and calls
        with its Work, a thread's number and a zmq.Context; what it returns is that thread's Scenario. Or a
        file alone, with one class of Scenario.
    endpoint: given to the scenario as `work.endpoint`; `options` and `names`, as they are.
    """
    work = Work(plan, 0, endpoint, timeout_s, list(names), [], "", "", scenario, dict(options or {}))
    report = _run(work, None, 0.0, start_at, on_progress)
    report.target = "service"
    report.scenario = scenario
    return report


def _run(
    work: Work, watch: Watch | None, idle_s: float, start_at: datetime | None, on_progress: OnProgress | None
) -> Report:
    plan = work.plan
    with ExitStack() as stack:
        stack.enter_context(interrupts.noted(work.timeout_s + interrupts.IN_ORDER_S))
        here = machine()
        if watch:
            stack.callback(watch.end)
            watch.idle(idle_s, interrupts.wait)
        interrupts.check()
        works = [replace(work, client=number) for number in range(plan.clients)]
        conversation = Conversation([_execute(work, stack) for work in works], stack)
        conversation.until_ready(START_WITHIN_S + work.timeout_s)
        start_s, started = _start(plan, start_at)
        if watch:
            watch.begin(start_s)
        before = cores_busy()
        silent_max_s = work.timeout_s + FROZEN_S if work.scenario else float("inf")
        results = conversation.until_finished(start_s, on_progress, silent_max_s)
        after = cores_busy()
        busy = [one.cpu_s / one.elapsed_s for one in results if one.elapsed_s]
        return Report(
            started=started.isoformat(timespec="seconds"),
            made_by=f"dws-loadgen {dws.__version__}",
            plan=plan,
            pages=len(work.names),
            servers=[],
            interrupted=interrupts.is_noted(),
            clients=results,
            nodes=watch.end() if watch else [],
            machine=here,
            generator_cpu_share=max(busy, default=0.0),
            machine_cpu_share=(after[0] - before[0]) / max(after[1] - before[1], 1e-9),
            warmup_s=plan.warmup_s,
        )


def _start(plan: Plan, start_at: datetime | None) -> tuple[float, datetime]:
    """The moment at which counting begins: on the monotonic clock, and on the wall."""
    now, now_s = datetime.now(UTC), time.monotonic()
    soonest_s = HEAD_START_S + plan.warmup_s
    in_s = soonest_s if start_at is None else (start_at - now).total_seconds()
    if in_s < soonest_s:
        raise RunError(
            f"the clients were ready {soonest_s - in_s:.1f} s too late to start at {start_at}; allow a few "
            f"seconds for connecting, plus {plan.warmup_s:g} s for the warm-up"
        )
    return now_s + in_s, now + timedelta(seconds=in_s)


def _execute(work: Work, stack: ExitStack) -> Process:
    """A client process that does this work; `stack` ends it."""
    errors = stack.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
    process = Process(work.client, errors)
    stack.callback(process.end)
    process.tell(msgspec.json.encode(work))
    return process
