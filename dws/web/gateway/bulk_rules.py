"""Decides which connections of a gateway go to a bulk worker. There is no I/O.

This is only scheduling. In every process, router.py chooses the front end for each request.
"""

from functools import lru_cache

from dws.client.tunnel import PATH as TUNNEL
from dws.protocol.public_names import is_local_name, is_reserved_host
from dws.protocol.urls import REPORTS
from dws.web.gateway.settings import CombinedSettings
from dws.web.s3.process import S3FrontEnd
from dws.web.server.handover.bulk_worker import BulkRule
from dws.web.server.handover.opening import Opening


def bulk_rules(settings: CombinedSettings) -> dict[str, BulkRule]:
    """Return the rule for each port that has bulk work, by the port's label."""
    rules: dict[str, BulkRule] = dict.fromkeys(settings.api_ports, _is_work)
    if settings.hostname:
        reserved = settings.reserved_hosts
        # Without a name in DNS, people also view their sites at the gateway's own name.
        visited = settings.site_hosts if is_local_name(settings.hostname) else settings.visitor_hosts

        @lru_cache(64)
        def is_bulk(opening: Opening) -> bool:
            host = opening.host
            if opening.path in (TUNNEL, *REPORTS):
                return True
            return host not in visited and is_reserved_host(host, reserved) and _is_work(opening)

        rules[""] = is_bulk
    return rules


def _is_work(opening: Opening) -> bool:
    """Return False for health checks and metrics, which should neither start a process nor wait for one."""
    return opening.path not in S3FrontEnd.own_paths
