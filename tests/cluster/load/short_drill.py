"""`dws-loadgen drill` with all its checks, but with less load between the steps of a fault.

`--fault kill,wipe` plays a round of each fault on the same cluster, because starting a cluster costs more
than a round.
"""

import sys

from dws.protocol.limits import MIB
from loadgen.__main__ import program
from loadgen.drill import drill, faults, gateway_faults, pair_faults, stage, watch
from loadgen.drill.fault import Fault
from loadgen.drill.faults import FAULTS


def shorten(set_attribute=setattr) -> None:
    set_attribute(stage, "_PROGRESS", 50)
    set_attribute(gateway_faults, "_VISITS", 30)
    set_attribute(pair_faults, "_PUTS_S", 4.0)
    set_attribute(faults, "_SMALL_DISK_BYTES", 128 * MIB)
    # These affect only the precision of the report's figures.
    set_attribute(drill, "_PLAIN_COPY_BYTES", 2 * MIB)
    set_attribute(watch, "_PAUSE_MIN_S", 0.05)
    set_attribute(watch, "_PAUSE_MAX_S", 0.25)


def sequence(names: list[str]) -> type[Fault]:
    """Return a fault that plays these in turn. The first one decides on the cluster and the load."""
    parts = [FAULTS[name](seconds=0) for name in names]

    class Sequence(FAULTS[names[0]]):
        rounds = len(parts)
        settled = False

        def prepare(self, cluster) -> None:
            for fault in parts:
                fault.prepare(cluster)

        def play(self, stage) -> None:
            fault = parts[stage.round.number - 1]
            if fault.settled:
                stage.await_settled()
            fault.play(stage)

    return Sequence


if __name__ == "__main__":
    shorten()
    wanted = sys.argv[sys.argv.index("--fault") + 1]
    if "," in wanted:
        FAULTS[wanted] = sequence(wanted.split(","))
    program()
