"""A deterministic cluster simulator that runs the production state machines in virtual time.

It provides simulated disks, nodes, clients and faults, and checks invariants. It uses no real disks, sockets
or clocks.
"""
