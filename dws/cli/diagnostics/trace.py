"""The `dws trace` commands, which print the messages of a get or a put, or the servers' heartbeats."""

import os
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import click

from dws.cli import output, times
from dws.cli.help_layout import examples
from dws.cli.local_path import PATH_TEXT
from dws.cli.session import Session, client_command
from dws.client.trace import (
    BALANCER,
    EXPIRED,
    JOB,
    LATE,
    NOT_SENT,
    REPLY,
    SENT,
    Elided,
    Elision,
    Trace,
    TraceStep,
)
from dws.client.tunnel import GATEWAYS_BALANCER
from dws.primitives.plurals import names_text
from dws.protocol import messages
from dws.protocol.limits import MIB
from dws.protocol.messages import to_plain
from dws.protocol.names import check_name, format_version
from dws.runtime.endpoints import endpoints_of
from dws.sdk.client import Client
from dws.sdk.inputs.file_scan import scan

_ENDED: Final = "end"
#: This is well below the default interval of heartbeats, because a status has only each server's latest one.
_POLL_S: Final = 0.05
_ARROWS: Final = {SENT: "→", REPLY: "←", LATE: "←", EXPIRED: "✗", NOT_SENT: "✗"}
_FAILURES: Final = {EXPIRED: "expired", LATE: "late: dropped", NOT_SENT: "queue full"}
_NAMES_SHOWN: Final = 3
_TEXT_SHOWN: Final = 100
#: A client that wants only the final outcome, and no progress updates, sends a `seen` count above this.
_COPIES_MAX: Final = 16

#: Legend entries: the label in the output, the file that implements the pattern, and a description.
_LEGEND: Final = (
    (
        "#n",
        "patterns/request_reply.py",
        "request/reply: each request has an id, and either gets one reply or times out and is retried",
    ),
    (
        "in flight",
        "patterns/transfer.py",
        "transfer: chunks with credit-based flow control; lost chunks are retried first, on any replica",
    ),
    (
        "job",
        "patterns/jobs.py",
        "jobs: the balancer makes a backup server copy the files; its next reply reports the job",
    ),
    (
        "liveness",
        "patterns/heartbeat.py",
        "heartbeats tell the balancer each server's state and load; `dws trace heartbeats` shows them",
    ),
)

_HEADINGS: Final = f"{'ms':>9}  {'sockets':<25} {'request':<16} {'frames':<18} {'pattern':<20} details"


class TracePrinter:
    """A client observer that prints a row per message. Without `show_all`, it omits repetitive rows."""

    def __init__(self, balancer: str, *, is_json: bool, show_all: bool) -> None:
        self.trace = Trace(time.monotonic(), balancer)
        self._shown_as = {GATEWAYS_BALANCER: balancer}
        self._elision: Elision | None = None if show_all else Elision()
        self._show = self._show_json if is_json else self._show_text

    def sent(
        self, now: float, request_id: int, endpoint: str, body: bytes, data_bytes: int, patience_s: float,
        *, is_on_the_way: bool,
    ) -> None:  # fmt: skip
        trace, endpoint = self.trace, self._shown_as.get(endpoint, endpoint)
        self._add(
            trace.sent(now, request_id, endpoint, body, data_bytes, patience_s, is_on_the_way=is_on_the_way)
        )

    def received(self, now: float, request_id: int, body: memoryview, data_bytes: int) -> None:
        reply = self.trace.received(now, request_id, body, data_bytes)
        for step in (*self.trace.new_jobs(reply), reply):
            self._add(step)

    def expired(self, now: float, request_id: int) -> None:
        self._add(self.trace.expired(now, request_id))

    def late(self, now: float, request_id: int, endpoint: str, body: memoryview) -> None:
        self._add(self.trace.late(now, request_id, self._shown_as.get(endpoint, endpoint), body))

    def begin(self) -> None:
        """Restart the trace's clock, so that import time is not counted."""
        self.trace.began = time.monotonic()

    def end(self) -> None:
        """Print the trace's last rows, which the filter for repetitive rows is still buffering."""
        for step in self._elision.rest() if self._elision is not None else ():
            self._show(step)

    def _add(self, step: TraceStep) -> None:
        for shown in (step,) if self._elision is None else self._elision.take(step):
            self._show(shown)

    def _show_text(self, step: TraceStep | Elided) -> None:
        if isinstance(step, Elided):
            return output.data(_elided(step))
        if step.is_new_peer:
            output.data(_new_peer(step))
        output.data(_row(step, self.trace.names))

    def _show_json(self, step: TraceStep | Elided) -> None:
        output.emit_json_line(_step_json(step))


def _step_json(step: TraceStep | Elided) -> dict[str, Any]:
    """Return a trace step in the form that `--json` prints."""
    plain: dict[str, Any] = to_plain(step)
    if isinstance(step, Elided):
        return {"event": "elided"} | plain
    ends = ("DEALER client", f"ROUTER {step.peer}")
    sender, receiver = ends if step.kind in (SENT, NOT_SENT, EXPIRED) else ends[::-1]
    patterns = ["request_reply"] + (["transfer"] if step.outstanding_bytes is not None else [])
    if step.kind == JOB:
        sender, receiver, patterns = "PUSH balancer", f"PULL {step.peer}", ["jobs"]
    del plain["is_routine"], plain["is_new_peer"]
    return {"event": plain.pop("kind"), "from": sender, "to": receiver, "patterns": patterns} | plain


def _traced(
    session: Session, operation: str, subject: str, show_all: bool, run: Callable[[Client], str]
) -> None:
    """Run a get or put and print its messages. The last rows and the summary are printed even if it fails."""
    balancers = session.gateway or ",".join(endpoints_of(session.balancer))
    printer = TracePrinter(balancers, is_json=session.json, show_all=show_all)
    with session.client(observer=printer) as client:
        if not session.json:
            target = "one of the balancers" if "," in balancers else "the balancer"
            route = "through the gateway" if session.gateway else f"using {target}"
            output.data(f"{operation} {output.printable(subject)}, {route} at {balancers}\n")
            output.data(_HEADINGS)
        printer.begin()
        try:
            result = run(client)
        except BrokenPipeError:
            raise
        except BaseException as error:
            _print_end(session, printer, "", f"{type(error).__name__}: {error}".rstrip(": "))
            raise
    _print_end(session, printer, result, "")


def _print_end(session: Session, printer: TracePrinter, result: str, failure: str) -> None:
    took_s = time.monotonic() - printer.trace.began
    printer.end()
    trace = printer.trace
    if session.json:
        return output.emit_json_line(_summary_json(trace, took_s, result, failure))
    outcome, what = ("failed", failure) if failure else ("done", result)
    output.data(f"\n{outcome:<10} after {output.duration_text(took_s)}: {output.printable(what)}")
    output.data_lines([*_summary(trace), "", *_legend(trace)])


def _summary_json(trace: Trace, took_s: float, result: str, failure: str) -> dict[str, Any]:
    info = {"event": _ENDED, "took_s": took_s, "result": result, "error": failure}
    sums = {field: trace.total(field) for field in ("requests", "replies", "sent_bytes", "received_bytes")}
    counters = {key: trace.counters[key] for key in (EXPIRED, LATE, "moved", "repeated", "errors")}
    unanswered = [step.request for step in trace.unanswered()]
    return (
        info | sums | counters
        | {"in_a_row": trace.deepest, "outstanding_bytes_max": trace.peak_bytes, "unanswered": unanswered}
        | {"legs": [to_plain(leg) for leg in trace.legs.values()]}
    )  # fmt: skip


@examples("""
  dws trace get /index.html
  dws trace put index.html --to /
  dws trace heartbeats
""")
@click.group()
def trace() -> None:
    """Run an operation and show each message that it sends and receives."""


_all_option = click.option(
    "--all", "show_all", is_flag=True, help="Show every message, even in a long transfer."
)


@examples("""
  dws trace get /index.html
  dws trace get /video.mp4                 a chunked transfer; the middle is omitted
  dws trace get /video.mp4 --all | less -S
  dws trace get /a.css /b.css /c.css       one lookup, and several files per request
  dws trace get --json /index.html | jq '{event, to, message, took_s}'

\b
Times are measured in this client, when a message is passed to ZeroMQ and when a
reply is read from the socket. docs/guides/python.md explains the output.
""")
@trace.command()
@click.argument("names", metavar="NAME...", nargs=-1, required=True)
@_all_option
@client_command
def get(session: Session, /, names: tuple[str, ...], show_all: bool) -> None:
    """Download files like `dws get`, discard them, and show every message.

    Retries, timeouts and failovers to another server are shown as they happen. The exit code is the same as
    for `dws get`.
    """
    for name in names:
        check_name(name)
    names = tuple(dict.fromkeys(names))

    def read(client: Client) -> str:
        if len(names) == 1:
            page = client.download(names[0], Path(os.devnull))
            return f"{output.bytes_text(page.size)}, digests verified"
        pages = client.get_many(names)
        total = output.bytes_text(sum(map(len, pages.values())))
        return f"{output.pages_text(len(pages))}, {total}, digests verified"

    _traced(session, "get", names_text(names, 1), show_all, read)


@examples("""
  dws trace put index.html
  dws trace put video.mp4 --to /media
""")
@trace.command()
@click.argument("file", metavar="FILE", type=PATH_TEXT)
@click.option("--to", default="/", metavar="PREFIX", help="Prefix to store the file under.  [default: /]")
@_all_option
@client_command
def put(session: Session, /, file: str, to: str, show_all: bool) -> None:
    """Upload a file like `dws put`, and show every message.

    The file is really stored, with the cluster's default number of copies.
    """
    plan = scan([file], to)
    if len(plan) != 1:
        raise click.UsageError(f"trace put requires exactly one file, but {file} contains {len(plan):,}")
    [page] = plan

    def store(client: Client) -> str:
        # Pass a progress callback as `dws put` does, so that the client requests an update for each copy.
        info = client.put(
            {page.name: page.path}, modified={page.name: page.path.stat().st_mtime},
            on_progress=lambda _: None, **session.timeout_options(),
        )  # fmt: skip
        skipped = " (already stored)" if info.skipped else ""
        return f"{page.name}{skipped}, copies {info.copies}/{info.copies}"

    _traced(session, "put", page.name, show_all, store)


@trace.command(epilog="\b\nExamples:\n  dws trace heartbeats --for 10s\n")
@click.option(
    "--for", "duration_s", metavar="TIME", default="2s", type=times.seconds_up_to(3600, "1 hour"),
    help="How long to watch.  [default: 2s]",
)  # fmt: skip
@client_command
def heartbeats(session: Session, /, duration_s: float) -> None:
    """Show the web servers' heartbeats, as the balancer reports them."""
    began = time.monotonic()
    # The latest time at which each server's previous heartbeat can have arrived.
    latest: dict[int, float] = {}
    with session.client() as client:
        if not session.json:
            output.data(_HEADINGS)
        while (asked_s := time.monotonic() - began) < duration_s:
            servers, answered_s = client.status().servers, time.monotonic() - began
            for server in sorted(servers, key=lambda it: -it.last_beat_age_s):
                is_new = asked_s - server.last_beat_age_s > latest.get(server.number, answered_s)
                at_s = latest[server.number] = answered_s - server.last_beat_age_s
                if is_new and session.json:
                    output.emit_json_line({"event": "beat", "at_s": at_s, "server": to_plain(server)})
                elif is_new:
                    output.data(_beat_row(at_s, server))
            time.sleep(_POLL_S)


def _row(step: TraceStep, names: Mapping[int, str]) -> str:
    """Format the row for one message or timeout."""
    if step.kind == JOB:
        text = f"the balancer has told {step.peer} to fetch the files from {step.content['source']}"
        return _line(step.at_s, f"PUSH → PULL {step.peer}", step.message, "-", JOB, text)
    arrow = _ARROWS.get(step.kind, "←")
    sockets = f"DEALER {arrow} ROUTER {output.printable(step.peer)}"
    request = f"#{step.request} {step.message}"
    text = _description(step, names) + (f"  ! {step.note}" if step.note else "")
    return _line(step.at_s, sockets, request, _frames(step), _pattern(step), text)


def _beat_row(at_s: float, server: messages.ServerStatus) -> str:
    """Format the row for a web server's latest heartbeat."""
    space = f"{output.bytes_text(server.bytes_stored)} stored, {output.bytes_text(server.bytes_free)} free"
    text = f"{server.waiting:,} waiting, {output.counted(server.visits, 'visit')} in this period, {space}"
    return _line(at_s, f"SUB ← PUB {server.name}", "beat", "-", "heartbeat", text)


def _line(at_s: float, sockets: str, request: str, frames: str, pattern: str, text: str) -> str:
    line = f"{_ms(at_s):>9}  {sockets:<25} {request:<16} {frames:<18} {pattern:<20} {text}"
    return output.printable(line).rstrip()


def _new_peer(step: TraceStep) -> str:
    where = "the balancer's ROUTER for clients" if step.peer == BALANCER else f"{step.peer}'s ROUTER"
    return output.printable(f"{'':>9}  · new DEALER socket for {where}, {step.endpoint}")


def _elided(left_out: Elided) -> str:
    data = f", {output.bytes_text(left_out.data_bytes)} of data" if left_out.data_bytes else ""
    return (
        f"{'':>9}  … {left_out.steps:,} more of these{data}, until {_ms(left_out.at_s)} ms (--all shows them)"
    )


def _ms(seconds: float) -> str:
    return f"{seconds * 1000:,.2f}"


def _frames(step: TraceStep) -> str:
    """Format the sizes of a message's control frame and, if it has one, its data frame."""
    if step.kind in (EXPIRED, NOT_SENT):
        return "-"
    data = f" + {output.bytes_text(step.data_bytes)}" if step.data_bytes else ""
    return f"{step.control_bytes:,} B{data}"


def _pattern(step: TraceStep) -> str:
    """Return a message's label in `dws trace`, such as `request`, `reply: 1.20 ms` or `expired`."""
    if step.kind in _FAILURES:
        return _FAILURES[step.kind]
    if step.outstanding_bytes is not None:
        return f"{output.bytes_text(step.outstanding_bytes)} in flight"
    return "request" if step.took_s is None else f"reply: {step.took_s * 1000:,.2f} ms"


def _description(step: TraceStep, names: Mapping[int, str]) -> str:
    if step.content is None:
        return "cannot be decoded"
    text = describe(step.content, names)
    if step.kind == EXPIRED:
        return f"no reply in {step.took_s or 0:.2f} s: {text}"
    if step.kind == LATE:
        return f"{text}; the request is no longer pending"
    if step.kind == REPLY and step.outstanding_bytes is not None:
        return f"{text}, after {(step.took_s or 0) * 1000:,.2f} ms"
    return text


def describe(message: Any, names: Mapping[int, str]) -> str:
    """Summarize a message in a few words. Return "" for types that a traced get or put does not use."""
    match message:
        case messages.Error():
            again = f"; retry in {message.retry_s:g} s" if message.retry_s else ""
            return f"{message.code}: {_cut(message.text)}{again}"
        case messages.Locate():
            avoid = f", avoiding {_servers(message.avoid, names)} if possible" if message.avoid else ""
            return f"where is {_some(message.names)}?{avoid}"
        case messages.Located():
            return _located(message, names)
        case messages.Fetch():
            return _some([f"{_cut(name)} {format_version(version)}" for name, version in message.pages])
        case messages.Fetched():
            return _fetched(message)
        case messages.Read():
            return f"{output.bytes_text(message.length)} from {_offset(message.offset)}"
        case messages.ReadData():
            return f"{output.bytes_text(message.size)} from {_offset(message.offset)}"
        case messages.Digests():
            return f"digests of the chunks of {_cut(message.name)} {format_version(message.version)}"
        case messages.DigestList():
            return f"{message.chunks:,} digests"
        case messages.Doubt():
            pages = [f"{_cut(name)} {format_version(version)}" for name, version in message.pages]
            return f"digest mismatch in {_some(pages)}: the server should verify its copy"
        case messages.Ping():
            return "get the balancer's start counter (epoch)"
        case messages.Relay():
            request = messages.decode_client_request(message.request)
            return f"forward to the leader: {describe(request, names)}"
        case messages.Pong():
            return f"epoch {message.epoch}"
    return _describe_put(message, names)


def _describe_put(message: Any, names: Mapping[int, str]) -> str:
    match message:
        case messages.Reserve():
            size_bytes = sum(max(0, page.size) for page in message.pages)
            copies = f", {message.copies} copies" if message.copies else ""
            avoid = f", not on {_servers(message.avoid, names)}" if message.avoid else ""
            pages = _some([page.name for page in message.pages])
            return f"reserve space for {pages}, {output.bytes_text(size_bytes)}{copies}{avoid}"
        case messages.Reserved():
            skip = f", {len(message.skip)} already stored" if message.skip else ""
            primary = f"primary {message.primary.name}" if message.primary else "nothing to send"
            backups = f", backup {', '.join(one.name for one in message.backups)}" if message.backups else ""
            version = format_version(message.version)
            return f"version {version}, {primary}{backups}, {message.copies} copies{skip}"
        case messages.Stage():
            first = message.parts[0] if message.parts else messages.StagePart(0, 0, 0)
            size_bytes = sum(part.length for part in message.parts)
            many = (
                f", {len(message.parts)} files" if len(message.parts) > 1 else f" at {_offset(first.offset)}"
            )
            return f"{output.bytes_text(size_bytes)}{many}"
        case messages.Staged():
            return f"received {_offset(message.have)}"
        case messages.Commit():
            bytes_too = ", data included" if message.with_bytes else ""
            return f"make {output.pages_text(len(message.pages))} durable{bytes_too}"
        case messages.Committed():
            return f"fsynced as change {message.number:,} on this server's disk"
        case messages.Await():
            if message.seen > _COPIES_MAX:
                return f"wait up to {message.patience_s:g} s for the outcome"
            stored = output.counted(message.seen, "copy")
            return f"wait up to {message.patience_s:g} s for progress or the outcome ({stored} stored so far)"
        case messages.Outcome():
            text = f": {_cut(message.text)}" if message.text else ""
            lost = ", the primary server failed" if message.lost else ""
            copies = f", {message.stored} of {message.copies} copies" if message.copies else ""
            return f"{message.state}{copies}{lost}{text}"
    return ""


def _located(message: messages.Located, names: Mapping[int, str]) -> str:
    pages = [page for page in message.pages if page is not None]
    table = "" if message.servers is None else f"; {len(message.servers)} servers in total"
    missing = len(message.pages) - len(pages)
    if len(message.pages) > 1:
        total = output.bytes_text(sum(size for _, size, *_ in pages))
        text = f"{output.pages_text(len(pages))}, {total}" + (f", {missing} not found" if missing else "")
    elif pages:
        version, size, _, _, holders = pages[0]
        on = f"on {_servers(holders, names)}" if holders else "on no live server"
        text = f"version {format_version(version)}, {output.bytes_text(size)}, {on}"
    else:
        text = "there is no such file"
    for later in message.later[:1]:
        last = f", last on {later.last}" if later.last else ""
        text += f"; try again in {later.retry_s:g} s" if later.retry_s else last
    return text + table


def _fetched(message: messages.Fetched) -> str:
    good = [size for size in message.sizes if size >= 0]
    not_held = message.sizes.count(messages.NOT_HELD)
    no_room = message.sizes.count(messages.NO_ROOM)
    return (
        f"{output.pages_text(len(good))}, {output.bytes_text(sum(good))}"
        + (f", {not_held} not on this server" if not_held else "")
        + (f", {no_room} did not fit" if no_room else "")
    )


def _offset(offset: int) -> str:
    """Format an offset in MiB if it is a whole number of MiB, and in bytes otherwise."""
    return f"{offset // MIB:,} MiB" if offset and not offset % MIB else f"{offset:,} B"


def _servers(numbers: list[int], names: Mapping[int, str]) -> str:
    return ", ".join(names.get(number, f"server {number}") for number in numbers)


def _some(texts: list[str]) -> str:
    return names_text([*map(_cut, texts)], _NAMES_SHOWN)


def _cut(text: str) -> str:
    return text if len(text) <= _TEXT_SHOWN else f"{text[: _TEXT_SHOWN - 1]}…"


def _summary(trace: Trace) -> Iterator[str]:
    """Yield the lines of a trace's summary: totals, failures, and a row per request type and peer."""
    requests = trace.total("requests")
    request_text = output.counted(requests, "request")
    reply_text = output.counted(trace.total("replies"), "reply")
    sent = output.bytes_text(trace.total("sent_bytes"))
    received = output.bytes_text(trace.total("received_bytes"))
    yield f"messages   {request_text}, {sent}; {reply_text}, {received}"
    parallel = requests - trace.deepest
    yield (
        f"sequence   {output.counted(trace.deepest, 'sequential round trip')}"
        + (f"; {parallel:,} more in parallel" if parallel else "")
        + (f"; up to {output.bytes_text(trace.peak_bytes)} in flight" if trace.peak_bytes else "")
    )
    yield f"problems   {_problems_text(trace)}"
    yield ""
    yield output.table(
        (
            "request", "to", ">sent", ">replies", ">expired", ">bytes out", ">bytes in", ">fastest ms",
            ">mean ms", ">slowest ms", ">from ms", ">to ms",
        ),
        (
            (
                leg.message, leg.peer, f"{leg.requests:,}", f"{leg.replies:,}", f"{leg.expired:,}",
                output.bytes_text(leg.sent_bytes), output.bytes_text(leg.received_bytes),
                *(map(_ms, (leg.shortest_s, leg.mean_s, leg.longest_s)) if leg.replies else "---"),
                _ms(leg.first_at_s), _ms(leg.last_at_s),
            )
            for leg in trace.legs.values()
        ),
    )  # fmt: skip


def _problems_text(trace: Trace) -> str:
    texts = {
        EXPIRED: "timed out",
        "moved": "retried on another server",
        "repeated": "retried",
        "errors": "returned an error",
        LATE: "replied too late",
    }
    parts = [f"{trace.counters[key]:,} {text}" for key, text in texts.items() if trace.counters[key]]
    waiting = [f"#{step.request} {step.message}" for step in trace.unanswered()]
    if waiting:
        parts.append(f"{len(waiting):,} still pending at the end ({_some(waiting)})")
    return ", ".join(parts) or "none"


def _legend(trace: Trace) -> Iterator[str]:
    """Yield the legend, which describes each messaging pattern and names the file that implements it."""
    for mark, file, text in _LEGEND:
        is_seen = {"in flight": bool(trace.peak_bytes), JOB: bool(trace.counters[JOB])}.get(mark, True)
        if is_seen:
            yield f"{mark:<11}{text}"
            yield f"{'':<11}{file}"
