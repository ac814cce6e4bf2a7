"""Text formatting for `dws trace`: a row per message, the summary and the legend."""

from collections.abc import Iterator, Mapping
from typing import Any, Final

from dws.cli import output
from dws.client.trace import BALANCER, EXPIRED, JOB, LATE, NOT_SENT, REPLY, SENT, Elided, Trace, TraceStep
from dws.primitives.plurals import names_text
from dws.protocol import messages
from dws.protocol.limits import MIB
from dws.protocol.names import format_version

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

HEADINGS: Final = f"{'ms':>9}  {'sockets':<25} {'request':<16} {'frames':<18} {'pattern':<20} details"


def row(step: TraceStep, names: Mapping[int, str]) -> str:
    """Format the row for one message or timeout."""
    if step.kind == JOB:
        text = f"the balancer has told {step.peer} to fetch the files from {step.content['source']}"
        return _line(step.at_s, f"PUSH → PULL {step.peer}", step.message, "-", JOB, text)
    arrow = _ARROWS.get(step.kind, "←")
    sockets = f"DEALER {arrow} ROUTER {output.printable(step.peer)}"
    request = f"#{step.request} {step.message}"
    text = _description(step, names) + (f"  ! {step.note}" if step.note else "")
    return _line(step.at_s, sockets, request, _frames(step), _pattern(step), text)


def beat_row(at_s: float, server: messages.ServerStatus) -> str:
    """Format the row for a web server's latest heartbeat."""
    space = f"{output.bytes_text(server.bytes_stored)} stored, {output.bytes_text(server.bytes_free)} free"
    text = f"{server.waiting:,} waiting, {output.counted(server.visits, 'visit')} in this period, {space}"
    return _line(at_s, f"SUB ← PUB {server.name}", "beat", "-", "heartbeat", text)


def _line(at_s: float, sockets: str, request: str, frames: str, pattern: str, text: str) -> str:
    line = f"{_ms(at_s):>9}  {sockets:<25} {request:<16} {frames:<18} {pattern:<20} {text}"
    return output.printable(line).rstrip()


def new_peer(step: TraceStep) -> str:
    where = "the balancer's ROUTER for clients" if step.peer == BALANCER else f"{step.peer}'s ROUTER"
    return output.printable(f"{'':>9}  · new DEALER socket for {where}, {step.endpoint}")


def elided(left_out: Elided) -> str:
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


def summary(trace: Trace) -> Iterator[str]:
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


def legend(trace: Trace) -> Iterator[str]:
    """Yield the legend, which describes each messaging pattern and names the file that implements it."""
    for mark, file, text in _LEGEND:
        is_seen = {"in flight": bool(trace.peak_bytes), JOB: bool(trace.counters[JOB])}.get(mark, True)
        if is_seen:
            yield f"{mark:<11}{text}"
            yield f"{'':<11}{file}"
