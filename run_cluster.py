#!/usr/bin/env python3
"""`dws cluster run`, from a checkout."""

from patterns.zeromq import interrupts

if __name__ == "__main__":
    interrupts.begin("run_cluster.py: interrupted")

from dws.cli import requirements
from patterns.zeromq.installation import reporting_missing_packages


@reporting_missing_packages("run_cluster.py", requirements)
def main() -> None:
    from dws.cli import exits
    from dws.cli.nodes.whole_cluster import run

    interrupts.leave(exits.guarded(lambda: run.main(standalone_mode=False), "run_cluster.py"))


if __name__ == "__main__":
    main()
