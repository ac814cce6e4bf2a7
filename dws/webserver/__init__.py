"""The state machine of a web server (a storage node). It performs no network or disk writes itself.

Start with webserver.py, which dispatches events to staging.py (uploads), copying.py (replication),
registration.py (reports to the balancer) and integrity.py (disk checks). tests/webserver/transcripts/ shows
its behaviour step by step.
"""

from dws.webserver.events import BalancerUp
from dws.webserver.webserver import WebServer

__all__ = ["BalancerUp", "WebServer"]
