"""The node processes: the I/O layer (sockets, threads and clocks) around the state machines.

Start reading at balancer.py or webserver.py, the entry points of the two main node types.
"""
