"""Benchmark the three mutual exclusion algorithms.

python -m patterns.mutex bench                            takes a few minutes
python -m patterns.mutex bench --sizes 2,4 --seconds 0.5  a quick run
python -m patterns.mutex bench --virtual                  simulation only, no sockets
"""

import argparse
import sys
from typing import Final

from patterns.zeromq.installation import reporting_missing_packages

SIZE_MAX: Final = 256


def sizes_of(text: str) -> tuple[int, ...]:
    """Parse a comma-separated list of process counts to benchmark, such as `2,4,8`."""
    try:
        sizes = tuple(int(word) for word in text.split(","))
    except ValueError:
        raise argparse.ArgumentTypeError(f"expected a list of numbers such as 2,4,8, got {text!r}") from None
    if not all(2 <= size <= SIZE_MAX for size in sizes):
        raise argparse.ArgumentTypeError(f"each lock group must have 2 to {SIZE_MAX} members, got {text}")
    return sizes


def seconds_of(text: str) -> float:
    try:
        seconds = float(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"expected a number of seconds, got {text!r}") from None
    if not 0.1 <= seconds <= 60:
        raise argparse.ArgumentTypeError(f"duration must be 0.1 to 60 seconds, got {text}")
    return seconds


@reporting_missing_packages("python -m patterns.mutex")
def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m patterns.mutex",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    bench = commands.add_parser("bench", help="measure messages per lock acquisition, latency and throughput")
    bench.add_argument("--sizes", type=sizes_of, help="process counts to measure (default: 2,4,8,16,32,64)")
    bench.add_argument("--seconds", type=seconds_of, help="duration of each run over sockets (default: 1)")
    bench.add_argument("--virtual", action="store_true", help="run only the simulation, without sockets")
    chosen = parser.parse_args(arguments)
    from patterns.bench import mutex

    sizes = chosen.sizes or mutex.SIZES
    if chosen.virtual:
        mutex.virtual(sizes)
    else:
        mutex.run(sizes, chosen.seconds or mutex.SECONDS)
    return 0


if __name__ == "__main__":
    sys.exit(main())
