"""The rules of `dws doctor` for gateways, S3 gateways and consoles."""

import shlex
from collections.abc import Iterator
from typing import Final

from dws.doctor.rules.findings import Finding, Observations, notice, problem
from dws.protocol.messages import DEAD, STOPPED, FrontEndStatus

_ROLE_NAMES: Final = {"s3": "S3 gateway"}


def front_end_findings(seen: Observations) -> Iterator[Finding]:
    # A failover makes health checks fail for a moment, so a failure must appear in both status samples.
    failed_before = {(each.host, each.url) for each in seen.status.front_ends if each.trouble}
    for each in seen.later.front_ends:
        subject = f"the {_ROLE_NAMES.get(each.role, each.role)} at {each.url} on {each.host}"
        if each.state == DEAD:
            text = f"{subject} is considered dead: it has sent no heartbeat for {each.last_beat_age_s:,.0f} s"
            step = "read its log and restart it, or if it is running, let it reach the balancers' three ports"
            yield problem("front-end-dead", each.name, text, _remedy(step, each, seen))
        elif each.state == STOPPED:
            text = f"{subject} was shut down {each.last_beat_age_s:,.0f} s ago"
            yield notice("front-end-stopped", each.name, text, _remedy("start it again", each, seen))
        elif each.trouble and (each.host, each.url) in failed_before and not seen.later.log:
            text = f"{subject} is running, but cannot serve: {each.trouble}"
            step = "read its log, and check the network between its host and the balancers"
            yield problem("front-end-unhealthy", each.name, text, step)


def _remedy(step: str, front_end: FrontEndStatus, seen: Observations) -> str:
    is_name_shared = sum(each.name == front_end.name for each in seen.later.front_ends) > 1
    name = front_end.url if is_name_shared else front_end.name
    return f"{step}; if it will not come back: dws node forget {shlex.quote(name)}"
