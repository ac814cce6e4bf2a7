"""List, demonstrate, benchmark and diagram the messaging patterns.

python -m patterns list
python -m patterns demo heartbeat --fault
python -m patterns bench request_reply
python -m patterns diagrams --write
"""

from patterns.zeromq import interrupts

if __name__ == "__main__":
    interrupts.begin()

import argparse
import importlib
import sys

from patterns.zeromq.installation import reporting_missing_packages

with reporting_missing_packages("python -m patterns"):
    from patterns.bench import NAMES as BENCHMARKS
    from patterns.demos import index
    from patterns.demos.processes import DemoStuck


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m patterns",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    commands.add_parser("list", help="list the patterns with their guarantees and source files")
    demo = commands.add_parser("demo", help="run a pattern in several processes and explain each step")
    demo.add_argument("name", metavar="NAME", choices=index.NAMES, help=", ".join(index.NAMES))
    demo.add_argument("--fault", action="store_true", help="inject a failure and show the recovery")
    bench = commands.add_parser("bench", help="compare the CPU time of patterns.easy with other libraries")
    bench.add_argument("name", metavar="NAME", nargs="?", choices=BENCHMARKS, help="default: %(choices)s")
    diagrams = commands.add_parser("diagrams", help="print the state and sequence diagrams, as Markdown")
    diagrams.add_argument("--write", action="store_true", help="update the table of patterns/README.md")
    chosen = parser.parse_args(arguments)
    if chosen.command == "list":
        print(index.listing())
    elif chosen.command == "demo":
        importlib.import_module(f"patterns.demos.{chosen.name}").run(chosen.fault)
    elif chosen.command == "bench":
        from patterns.bench import comparisons

        for name in [chosen.name] if chosen.name else BENCHMARKS:
            comparisons.run(name)
    else:
        from patterns.demos import documents

        return documents.main(chosen.write)
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except DemoStuck as stuck:
        sys.exit(f"python -m patterns: {stuck}; if the host is under heavy load, run it again")
