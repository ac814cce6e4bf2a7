"""The balancer and web server processes: the sockets, threads and clocks that drive their state machines.

Start with balancer.py or webserver.py.
"""
