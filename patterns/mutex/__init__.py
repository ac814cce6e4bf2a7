"""Three classic distributed mutual exclusion algorithms, as pure state machines with a common interface.

`coordinator.py`, `ricart_agrawala.py` and `token_ring.py` can each be read on their own. `resource.py` checks
fencing tokens, which makes a stale grant harmless. `patterns/zeromq/mutex.py` runs them over real sockets.
"""
