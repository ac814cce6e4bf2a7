"""The `dws sim replay` command, which replays either a simulation seed or a recording of a real node."""

from pathlib import Path
from typing import Any

import click

from dws.cli.local_path import PATH_TEXT
from dws.cli.option_groups import grouped
from dws.cli.simulation.fuzz import OPTION_GROUPS, replay_seed, run_options
from dws.cli.simulation.incident import events_of, replay_file


@click.command(
    cls=grouped("--trace --events", OPTION_GROUPS),
    epilog="""\b
Examples:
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
   13  the replay differs from the recording, or the recording is damaged""",
)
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
