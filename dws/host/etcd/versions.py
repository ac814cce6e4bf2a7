"""Which versions of etcd can work together, according to etcd's upgrade notes. There is no I/O."""

import re
from typing import Final

from dws.host.roster import Host, Roster

#: The first version with learners.
_OLDEST: Final = (3, 4)
#: Earlier releases of 3.5 do not save a promotion where 3.6 reads it, so 3.6 takes the voters for learners
#: and panics (etcd-io/etcd#19557). dws adds every member but the first as a learner.
_SAVES_PROMOTIONS: Final = (3, 5, 20)
#: This release also repairs the rarer errors in that member list, so etcd recommends it before 3.6.
_REPAIRS_MEMBERS: Final = (3, 5, 26)


def parse_version(text: str) -> tuple[int, ...]:
    """Return the three numbers of a version, or () if it is unknown."""
    found = re.match(r"(\d+)\.(\d+)\.(\d+)", text)
    return tuple(map(int, found.groups())) if found else ()


def version_problem(roster: Roster, host: Host) -> str:
    """Return sentences that say why the host's etcd cannot be a member and what to do, or "" if it can."""
    own, cluster = parse_version(host.etcd_version), parse_version(_cluster_version(roster))
    if not own or roster.external_peers:
        return ""
    start = f"{host.name} has etcd {host.etcd_version}, but"
    if own < (needed := max(_OLDEST, cluster[:2])):
        return f"{start} the cluster needs {_text(needed)}. Upgrade etcd on {host.name}"
    if cluster < _OLDEST:
        return ""
    if own[:2] > (following := (cluster[0], cluster[1] + 1)):
        return (
            f"{start} the cluster runs {_text(cluster[:2])}, and etcd cannot skip a version. Install etcd"
            f" {_text(following)} on {host.name}"
        )
    # A member that has a vote is stopped only for the error that is certain.
    required = _SAVES_PROMOTIONS if host.seat and host.seat.is_voter else _REPAIRS_MEMBERS
    if own >= (3, 6) and cluster < required:
        return (
            f"{start} the cluster runs {_text(cluster)}, whose list of members 3.6 misreads. First run etcd"
            f" {_text(_REPAIRS_MEMBERS)} or a later 3.5 on all voting hosts"
        )
    return ""


def _cluster_version(roster: Roster) -> str:
    """Return the version of the cluster's etcd or, if there is none yet, of the host that would start it."""
    if roster.etcd_id:
        return roster.etcd_version
    return next((host.etcd_version for host in roster.hosts if host.runs_balancer), "")


def _text(version: tuple[int, ...]) -> str:
    return ".".join(map(str, version))
