"""The child process that tells front ends whether doctor finds problems. See `uptime.py`."""

import logging
import select
import socket
import sys
import time
from contextlib import closing
from math import inf
from typing import Final

from dws.doctor.background import Examiner
from dws.errors import DwsError
from dws.protocol.limits import KIB
from dws.web.base.uptime import HEALTHY, UNHEALTHY, UptimeSettings, check_same_user

_log = logging.getLogger("dws.doctor")

#: However many requests arrive, the checks pause for this long after each run.
_CACHE_S: Final = 20.0
#: The process keeps the findings of its scans for an uptime checker that asks only once an hour.
_IDLE_S: Final = 4_000.0
_REQUEST_TIMEOUT_S: Final = 1.0
_REQUEST_MAX_BYTES: Final = 16 * KIB


def serve_verdicts(settings: UptimeSettings) -> None:
    """Answer the requests on the listening socket that is standard input, until none arrives any more."""
    verdict, checked_at = UNHEALTHY, -inf
    with (
        socket.socket(fileno=sys.stdin.fileno()) as listener,
        closing(Examiner("", settings.keys)) as examiner,
    ):
        while select.select([listener], [], [], _IDLE_S)[0]:
            try:
                with listener.accept()[0] as connection, connection.makefile() as request:
                    check_same_user(connection)
                    connection.settimeout(_REQUEST_TIMEOUT_S)
                    balancers = request.readline(_REQUEST_MAX_BYTES).strip()
                    if balancers and time.monotonic() > checked_at + _CACHE_S:
                        examiner.use_balancer(balancers)
                        verdict, checked_at = _verdict(examiner), time.monotonic()
                    connection.sendall(verdict)
            except OSError as error:
                _log.debug("cannot answer a front end: %s", error)


def _verdict(examiner: Examiner) -> bytes:
    try:
        found, _ = examiner.diagnose()
    except (DwsError, OSError) as error:
        _log.debug("cannot check the cluster: %s", error)
        return UNHEALTHY
    return HEALTHY if found.healthy and examiner.is_conclusive else UNHEALTHY
