"""`python -m loadgen`, and `dws-loadgen`: the command line as a process."""

import sys
from typing import NoReturn

from dws.cli import handle_version_flag, requirements
from patterns.zeromq import interrupts
from patterns.zeromq.installation import reporting_missing_packages


@reporting_missing_packages("dws-loadgen", requirements)
def program() -> NoReturn:
    interrupts.begin("dws-loadgen: error: interrupted")
    if handle_version_flag("dws-loadgen", sys.argv[1:]):
        sys.exit(0)
    from loadgen.cli import main

    interrupts.leave(main())


if __name__ == "__main__":
    program()
