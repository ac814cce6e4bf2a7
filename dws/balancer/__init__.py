"""The balancer: where pages are, what is visible, which server to choose, what to repair. Pure.

Start with balancer.py, which hands each event to the part that it concerns. A put
is decided in batches.py, a reader's server is chosen in policy.py, what a server's
state allows is in membership.py, and lost copies are made again in repair.py.
What it does, told step by step without code: tests/balancer/transcripts/.
"""

from dws.balancer.balancer import TICK_S, Balancer
from dws.balancer.rebuild import Rebuild

__all__ = ["TICK_S", "Balancer", "Rebuild"]
