"""The commands `dws sim fuzz` and `dws sim replay`, which replays a seed or a recording of a real node."""

import gc
import json
import os
import random
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, Final

import click
from msgspec import Struct

from dws.cli import exits, output, times
from dws.cli.help_layout import examples, grouped
from dws.cli.local_path import PATH_TEXT
from dws.cli.progress import ProgressBar
from dws.cli.session import stacked
from dws.errors import ConfigError
from dws.nodes.source_digest import source_digest
from dws.recording.frames import BalancerStart, WebServerStart
from dws.sim.environment.options import ALL_FAULTS, FAULTS, PLACES, Options, drawn, mixes_in_history
from dws.sim.fuzz import EXIT_CODES, OK, RunResult, run
from dws.sim.incident import Player, ReplayResult, ReplayStep
from dws.sim.narrator import narrate

#: A random first seed is below this limit, so that seeds are short enough to type.
_START_MAX: Final = 10_000_000
_SEEDS_MAX: Final = 10_000_000
_JOBS_MAX: Final = 64
#: The garbage collection threshold, in allocations. A run creates many objects and frees few, so Python's
#: default of 700 wastes a tenth of the time. With a much higher value, memory use outgrows the CPU caches.
_COLLECT_EVERY: Final = 20_000
#: The maximum number of seeds that a worker process runs before it reports their results.
_CHUNK_MAX: Final = 200
_SHOWN_MAX: Final = 10

_FAULT_LINES = "\n".join(f"  {name:<12}  {text}" for name, text in ALL_FAULTS.items())
_EXITS = """\b
Exit codes:
    0  all seeds ran without a failure
    2  invalid usage
   10  an invariant was violated
   11  the cluster did not converge after the faults ended
   12  a state machine raised an exception"""
CRASHED: Final = 12
DIFFERS: Final = 13
_TEXT_MAX: Final = 300
_BYTES_SHOWN: Final = 8


def _line_rate(text: str) -> float:
    try:
        return float(text)  # the command that replays a failure has values such as 1e+06 and inf
    except ValueError:
        return times.rate(text)


def _faults(text: str) -> tuple[str, ...]:
    names = () if text == "none" else tuple(FAULTS) if text == "all" else tuple(text.split(","))
    for name in names:
        if name not in ALL_FAULTS:
            raise ValueError(f"unknown fault {name!r}; choose from {', '.join(ALL_FAULTS)}, none or all")
    return names


_time_option: Final = partial(click.option, metavar="TIME", type=times.short_duration)
#: Flags that override the values derived from a seed. Their names match dws.sim.environment.options.Options.
_run_options: Final = stacked(
    click.option("--servers", type=int, metavar="N", help="Number of web servers."),
    click.option("--balancers", type=int, metavar="N", help="Number of balancers; several use etcd."),
    click.option("--clients", type=int, metavar="N", help="Number of simulated clients."),
    click.option("--callers", type=int, metavar="N", help="Extra callers that share the first client."),
    click.option("--copies", type=int, metavar="N", help="Number of replicas of each page."),
    click.option("--pages", type=int, metavar="N", help="Number of distinct page names that clients use."),
    click.option("--policy", metavar="NAME", help="Load-balancing policy for choosing a replica."),
    _time_option("--seconds", help="Virtual seconds of client work and faults."),
    _time_option("--calm", "calm_s", help="Time allowed to converge after the faults end."),
    _time_option("--think", "think_s", help="Mean pause between a client's calls."),
    click.option("--faults", metavar="NAME,…", type=_faults, help="Faults; or none; or all (but clock)."),
    _time_option("--fault-every", "fault_s", help="Mean time between faults."),
    _time_option("--delay", "delay_s", help="Maximum network delay of a message."),
    _time_option("--late", "late_s", help="Maximum added delay of 10% of messages."),
    _time_option("--far", "far_s", help="Maximum extra latency of remote hosts."),
    click.option(
        "--line", "line_bytes_s", type=_line_rate, metavar="SIZE", help="Slowest network link, per second."
    ),
    _time_option("--fsync", "fsync_s", help="Maximum duration of an fsync."),
    click.option("--hwm", type=int, metavar="N", help="High-water mark (queue limit) of sockets."),
    click.option("--log", "log_max", type=int, metavar="N", help="Entries in each web server's change log."),
    click.option("--large", type=float, metavar="SHARE", help="Fraction of puts of 1 MiB or more."),
    click.option("--rebalance", type=bool, metavar="yes|no", help="Let clients request a rebalance."),
    _time_option("--max-stale", "max_stale_s", help="Maximum staleness of one client's reads."),
    click.option("--places", metavar="|".join(PLACES), help="Server layout; hosts: two servers per host."),
    click.option("--regions", type=int, metavar="N", help="Number of regions."),
    click.option("--places-change", type=bool, metavar="yes|no", help="Let servers restart in a new region."),
    click.option("--hot", type=bool, metavar="yes|no", help="Add replicas of a page after a few reads."),
    click.option("--spans", type=bool, metavar="yes|no", help="Let puts reuse byte ranges of stored pages."),
    click.option("--history", type=bool, metavar="yes|no", help="Keep, restore, lock and purge versions."),
    click.option("--rebuild", type=bool, metavar="yes|no", help="With history: rebuild the catalog once."),
)


def _options_for(seed: int, overrides: dict[str, Any]) -> Options:
    if overrides.get("history") is None:
        history = mixes_in_history(seed, overrides.get("faults") or (), bool(overrides.get("rebuild")))
        overrides = overrides | {"history": history}
    try:
        return drawn(seed, **overrides)
    except ConfigError as error:
        raise click.UsageError(f"--{error}") from None


def _as_flags(overrides: dict[str, Any]) -> list[str]:
    """Convert option overrides back into command-line flags, for a worker process or for the user to copy."""
    flags = {parameter.name: parameter.opts[0] for parameter in fuzz.params if parameter.name}
    argv = []
    for name, value in overrides.items():
        if value is not None:
            text = (",".join(value) or "none") if isinstance(value, tuple) else str(value)
            argv += [flags[name], text]
    return argv


_OPTION_GROUPS = {
    "Cluster": "--servers --balancers --copies --policy --places --regions --hwm --log",
    "Workload": "--seconds --clients --callers --pages --think --large --rebalance --max-stale --hot"
    " --spans --history",
    "Faults and delays": "--faults --fault-every --calm --delay --late --far --line --fsync"
    " --places-change --rebuild",
}


@examples(f"""
  dws sim fuzz --seeds 1000 --jobs 2
  dws sim fuzz --seeds 100 --start 4711 --servers 5 --faults crash,pause
  dws sim replay 4711 --trace

\b
Faults:
{_FAULT_LINES}

{_EXITS}

The seed determines every setting that is not given as an option. docs/design/simulation.md explains how to
debug a failing seed.""")
@click.command(cls=grouped("--seeds --start --jobs --all", _OPTION_GROUPS))
@click.option(
    "--seeds", type=click.IntRange(1, _SEEDS_MAX), default=100, show_default=True, help="Number of seeds."
)
@click.option("--start", type=click.IntRange(0), help="First seed to run.  [default: random, and printed]")
@click.option(
    "--jobs", type=click.IntRange(1, _JOBS_MAX), default=1, show_default=True, help="Parallel processes."
)
@click.option("--all", "play_all", is_flag=True, help="Continue after a failure.")
@click.option("--lines", is_flag=True, hidden=True, help="Print one line of JSON for each seed.")
@_run_options
def fuzz(seeds: int, start: int | None, jobs: int, play_all: bool, lines: bool, **overrides: Any) -> int:
    """Run many simulations with random workloads and faults, and check the cluster's invariants."""
    if start is None:
        start = random.randrange(_START_MAX)
    _options_for(start, overrides)
    gc.freeze()
    gc.set_threshold(_COLLECT_EVERY)
    if lines:
        for found in _run_seeds(start, seeds, 1, overrides, play_all):
            output.emit_json_line(found)
        return exits.OK
    where = "this process" if jobs == 1 else f"{jobs} processes"
    output.data(f"seeds {start} to {start + seeds - 1} in {where}; reproduce with --start {start}")
    began_s, cpu_s = time.monotonic(), _cpu_s()
    counts: Counter[str] = Counter()
    simulated_s, worst = 0.0, exits.OK
    try:
        with ProgressBar("fuzz", seeds, unit="seed") as bar:
            for found in bar.counting(_run_seeds(start, seeds, jobs, overrides, play_all)):
                counts[found["kind"]] += 1
                simulated_s += found["at_s"]
                if found["exit"] != exits.OK:
                    worst = worst or found["exit"]
                    if sum(counts.values()) - counts["ok"] <= _SHOWN_MAX:
                        _show_failure(found, overrides)
    finally:
        # Print the summary after Ctrl-C too, because the run may have taken hours.
        spent_s = max(1e-9, _cpu_s() - cpu_s)
        summary = ", ".join(f"{count:,} {kind}" for kind, count in counts.items()) or "no seeds were run"
        output.data(
            f"{summary}; {simulated_s:,.0f} simulated seconds in {time.monotonic() - began_s:,.1f} s, "
            f"{simulated_s / spent_s:,.0f} per second of CPU time"
        )
    return worst


def _run_seeds(
    start: int, seeds: int, jobs: int, overrides: dict[str, Any], play_all: bool
) -> Iterator[dict[str, Any]]:
    """Yield the result of each seed, in any order. Stop soon after a failure unless `play_all` is set."""
    if jobs == 1:
        for seed in range(start, start + seeds):
            found = _play(seed, overrides)
            yield found
            if found["exit"] != exits.OK and not play_all:
                return
        return
    chunk = max(1, min(_CHUNK_MAX, -(-seeds // (4 * jobs))))
    failed = False

    def play_chunk(first: int) -> list[dict[str, Any]]:
        if failed and not play_all:
            return []
        count = min(chunk, start + seeds - first)
        argv = [sys.executable, "-m", "dws", "sim", "fuzz", "--lines", "--seeds", str(count)]
        argv += ["--start", str(first), *(["--all"] if play_all else []), *_as_flags(overrides)]
        done = subprocess.run(argv, capture_output=True, text=True, check=False)
        if done.returncode and not done.stdout:
            raise RuntimeError(
                f"{' '.join(argv)} exited with status {done.returncode}: {done.stderr.strip()[-500:]}"
            )
        return [json.loads(line) for line in done.stdout.splitlines()]

    with ThreadPoolExecutor(jobs) as pool:
        for some in pool.map(play_chunk, range(start, start + seeds, chunk)):
            failed = failed or any(found["exit"] for found in some)
            yield from some


def _play(seed: int, overrides: dict[str, Any]) -> dict[str, Any]:
    found = run(seed, _options_for(seed, overrides))
    return {
        "seed": seed, "kind": found.kind, "text": found.text, "at_s": found.at_s, "event": found.event,
        "digest": found.digest, "exit": EXIT_CODES[found.kind],
    }  # fmt: skip


def _show_failure(found: dict[str, Any], overrides: dict[str, Any]) -> None:
    seed = found["seed"]
    output.data(f"seed {seed}: {found['kind'].upper()}: {found['text']}")
    output.data(f"  at {found['at_s']:.3f} s, event {found['event']}, digest {found['digest']}")
    output.data(f"  {_options_for(seed, overrides).text()}")
    output.data(f"  dws sim replay {' '.join([str(seed), *_as_flags(overrides)])} --trace")


def _cpu_s() -> float:
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system


def _replay_seed(seed: int, trace: bool, overrides: dict[str, Any]) -> int:
    """Run one seed again, print the result, and return the exit code."""
    options = _options_for(seed, overrides)
    output.data(f"seed {seed}: {options.text()}")
    found = run(seed, options, prepare=lambda world: narrate(world, output.data) if trace else None)
    if found.kind != OK and not trace:
        output.data("last log lines:")
        for line in found.log[-_SHOWN_MAX:]:
            output.data(f"  {line}")
    _show_verdict(found)
    return EXIT_CODES[found.kind]


def _show_verdict(found: RunResult) -> None:
    what = f"{found.kind}: {found.text}" if found.text else found.kind
    output.data(
        f"{what}\n{found.calls} calls, {found.faults} faults, {found.at_s:.3f} s, {found.event} events"
    )
    output.data(f"digest {found.digest}")


def _replay_file(path: Path, events: tuple[int, int] | None) -> int:
    """Replay a recording, print the events in the inclusive range `events`, and return the exit code."""
    with path.open("rb") as file:
        try:
            player = Player(file.read)
        except ConfigError as error:
            raise ConfigError(f"{path}: {error}") from None
        output.data(_start_text(player.start))
        if player.start.code != source_digest():
            output.warn("this recording was made by a different version of the code; the replay may differ")
        with ProgressBar("replay", unit="event", prints_data=events is not None) as bar:
            for step in bar.counting(player):
                if events is not None and events[0] <= step.number <= events[1]:
                    output.data(_step_text(step, player))
    output.data(_verdict_text(player.verdict))
    if player.verdict.fault:
        if player.last is not None and player.last.number == player.verdict.number:
            output.data(f"result in this replay:\n{_step_text(player.last, player)}")
        output.say(f"dws: error: event {player.verdict.number}: {player.verdict.fault}")
        return DIFFERS
    return CRASHED if player.verdict.crash else exits.OK


def _events_of(text: str) -> tuple[int, int]:
    """Parse an event range such as `120` or `120-130`. Raise click.UsageError if it is invalid."""
    first, _, last = text.partition("-")
    if not (first.isdecimal() and (last or first).isdecimal()) or int(first) > int(last or first):
        raise click.UsageError(f"--events {text!r}: expected a number or a range such as 120-130")
    return int(first), int(last or first)


def _start_text(start: BalancerStart | WebServerStart) -> str:
    name = getattr(start, "name", "balancer")
    what = f"{output.printable(name)}, dws {start.software}, recorded from {output.time_text(start.started)}"
    head = getattr(start, "head", None)
    return f"{what}: cluster {head.cluster.hex()[:8]}, epoch {head.epoch}" if head is not None else what


def _verdict_text(verdict: ReplayResult) -> str:
    played = f"{verdict.events:,} events over {output.duration_text(verdict.seconds)}"
    if verdict.fault:
        return f"differs   at event {verdict.number:,}, after {played} that matched the recording"
    same = f"as recorded: {played}, {verdict.effects:,} effects"
    if verdict.crash:
        crash = output.printable(verdict.crash)
        return f"failed    {same}; the last event raises the same exception as in the recording: {crash}"
    return f"{same}; the recording ends: {output.printable(verdict.end)}"


def _step_text(step: ReplayStep, player: Player) -> str:
    lines = [f"event {step.number} at {step.now - player.start.now:.6f} s: {_text(step.event)}"]
    lines += [f"    {_text(effect)}" for effect in step.effects]
    if step.raised:
        lines.append(f"    failed: {output.printable(step.raised)}")
    return "\n".join(lines)


def _text(value: Any) -> str:
    """Format a value like a Python expression, truncating long bytes and long output."""
    text = _short(value)
    return text if len(text) <= _TEXT_MAX else f"{text[:_TEXT_MAX]}…"


def _short(value: Any) -> str:
    if isinstance(value, bytes | bytearray | memoryview):
        shown = bytes(value[:_BYTES_SHOWN]).hex()
        return shown if len(value) <= _BYTES_SHOWN else f"{shown}… ({len(value):,} bytes)"
    if isinstance(value, Struct):
        fields = (f"{name}={_short(getattr(value, name))}" for name in value.__struct_fields__)
        return f"{type(value).__name__}({', '.join(fields)})"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_short, value))}]"
    return output.printable(repr(value))


@examples("""
  dws sim replay 4711
  dws sim replay 4711 --trace
  dws sim replay 4711 --faults crash        the same seed with different faults
  dws sim replay records/web-2-7.rec        a recording from a node started with --record
  dws sim replay records/balancer-3.rec --events 120-130

\b
A seed's options are printed first; command-line options override them.
The digest covers the whole trace: runs with the same digest are identical.
Replay a recording with the dws version that made it. docs/design/simulation.md
describes what a recording contains.

\b
Exit codes:
    0  no failure was found; for a recording, every effect matches
    2  invalid usage, or the file is not a recording
   10  an invariant was violated
   11  the cluster did not converge after the faults ended
   12  a state machine raised an exception; for a recording, as in the original run
   13  the replay differs from the recording, or the recording is damaged""")
@click.command(cls=grouped("--trace --events", _OPTION_GROUPS))
@click.argument("what", metavar="SEED|FILE", type=PATH_TEXT)
@click.option("--trace", is_flag=True, help="Print every message and event of a seed's run.")
@click.option("--events", metavar="N[-N]", help="Print these recorded events and the node's outputs.")
@_run_options
def replay(what: str, trace: bool, events: str | None, **overrides: Any) -> int:
    """Replay a simulation seed or a node's recording, reproducing exactly the same events."""
    if what.isascii() and what.isdecimal():
        if events is not None:
            raise click.UsageError("--events is for recordings; use --trace to see the events of a seed")
        return _replay_seed(int(what), trace, overrides)
    path = Path(what)
    if not path.is_file():
        raise click.UsageError(f"{what!r} is neither a seed nor a file")
    seed_only = ["trace"] * trace + [name for name, value in overrides.items() if value is not None]
    if seed_only:
        raise click.UsageError(f"these options apply only to seeds, not recordings: {', '.join(seed_only)}")
    return _replay_file(path, _events_of(events) if events is not None else None)
