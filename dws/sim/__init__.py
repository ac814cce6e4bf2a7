"""A deterministic cluster simulator that runs the production state machines in virtual time.

It provides simulated disks, nodes, clients and faults, and checks invariants. It uses no real disks, sockets
or clocks.
"""

from importlib import import_module


def __getattr__(name: str) -> object:
    """Keep the released path `dws.sim.options` available without an import of its own."""
    if name != "options":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return import_module("dws.sim.options")
