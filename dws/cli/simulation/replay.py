"""The `dws sim replay` command, which replays either a simulation seed or a recording of a real node."""

from pathlib import Path
from typing import Any, Final

import click
from msgspec import Struct

from dws.cli import exits, output
from dws.cli.local_path import PATH_TEXT
from dws.cli.option_groups import examples, grouped
from dws.cli.progress import ProgressBar
from dws.cli.simulation.fuzz import OPTION_GROUPS, replay_seed, run_options
from dws.errors import ConfigError
from dws.nodes.source_digest import source_digest
from dws.recording.frames import BalancerStart, WebServerStart
from dws.sim.incident import Player, ReplayResult, ReplayStep

CRASHED: Final = 12
DIFFERS: Final = 13
_TEXT_MAX: Final = 300
_BYTES_SHOWN: Final = 8


def replay_file(path: Path, events: tuple[int, int] | None) -> int:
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
                    output.data(step_text(step, player))
    output.data(_verdict_text(player.verdict))
    if player.verdict.fault:
        if player.last is not None and player.last.number == player.verdict.number:
            output.data(f"result in this replay:\n{step_text(player.last, player)}")
        output.say(f"dws: error: event {player.verdict.number}: {player.verdict.fault}")
        return DIFFERS
    return CRASHED if player.verdict.crash else exits.OK


def events_of(text: str) -> tuple[int, int]:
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


def step_text(step: ReplayStep, player: Player) -> str:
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
@click.command(cls=grouped("--trace --events", OPTION_GROUPS))
@click.argument("what", metavar="SEED|FILE", type=PATH_TEXT)
@click.option("--trace", is_flag=True, help="Print every message and event of a seed's run.")
@click.option("--events", metavar="N[-N]", help="Print these recorded events and the node's outputs.")
@run_options
def replay(what: str, trace: bool, events: str | None, **overrides: Any) -> int:
    """Replay a simulation seed or a node's recording, reproducing exactly the same events."""
    if what.isascii() and what.isdecimal():
        if events is not None:
            raise click.UsageError("--events is for recordings; use --trace to see the events of a seed")
        return replay_seed(int(what), trace, overrides)
    path = Path(what)
    if not path.is_file():
        raise click.UsageError(f"{what!r} is neither a seed nor a file")
    seed_only = ["trace"] * trace + [name for name, value in overrides.items() if value is not None]
    if seed_only:
        raise click.UsageError(f"these options apply only to seeds, not recordings: {', '.join(seed_only)}")
    return replay_file(path, events_of(events) if events is not None else None)
