"""The `dws trace` commands, which print the messages of a get or a put, or the servers' heartbeats."""

import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import click

from dws.cli import output, times
from dws.cli.diagnostics import trace_text
from dws.cli.local_path import PATH_TEXT
from dws.cli.option_groups import examples
from dws.cli.session import Session, client_command
from dws.client.trace import EXPIRED, JOB, LATE, NOT_SENT, SENT, Elided, Elision, Trace, TraceStep
from dws.client.tunnel import GATEWAYS_BALANCER
from dws.primitives.plurals import names_text
from dws.protocol.messages import to_plain
from dws.protocol.names import check_name
from dws.runtime.endpoints import endpoints_of
from dws.sdk.client import Client
from dws.sdk.inputs.file_scan import scan

_ENDED: Final = "end"
#: This is well below the default interval of heartbeats, because a status has only each server's latest one.
_POLL_S: Final = 0.05


class TracePrinter:
    """A client observer that prints a row per message. Without `show_all`, it omits repetitive rows."""

    def __init__(self, balancer: str, *, is_json: bool, show_all: bool) -> None:
        self.trace = Trace(time.monotonic(), balancer)
        self._shown_as = {GATEWAYS_BALANCER: balancer}
        self._elision: Elision[TraceStep] | None = None if show_all else Elision()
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
            return output.data(trace_text.elided(step))
        if step.is_new_peer:
            output.data(trace_text.new_peer(step))
        output.data(trace_text.row(step, self.trace.names))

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
            output.data(trace_text.HEADINGS)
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
    output.data_lines([*trace_text.summary(trace), "", *trace_text.legend(trace)])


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
            output.data(trace_text.HEADINGS)
        while (asked_s := time.monotonic() - began) < duration_s:
            servers, answered_s = client.status().servers, time.monotonic() - began
            for server in sorted(servers, key=lambda it: -it.last_beat_age_s):
                is_new = asked_s - server.last_beat_age_s > latest.get(server.number, answered_s)
                at_s = latest[server.number] = answered_s - server.last_beat_age_s
                if is_new and session.json:
                    output.emit_json_line({"event": "beat", "at_s": at_s, "server": to_plain(server)})
                elif is_new:
                    output.data(trace_text.beat_row(at_s, server))
            time.sleep(_POLL_S)
