"""A web server: pages served, uploads taken in, copies made, and its own disk watched. Pure.

Start with webserver.py, which hands each event to the part that it concerns:
staging.py (uploads), jobs.py (copies that the balancer orders), following.py (what it
tells the balancer), integrity.py (what it does when its disk is not right).
What it does, told step by step without code: tests/webserver/transcripts/.
"""

from dws.webserver.events import BalancerUp
from dws.webserver.webserver import WebServer

__all__ = ["BalancerUp", "WebServer"]
