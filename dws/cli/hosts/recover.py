"""`dws host recover`: continue on one host after the majority, or the only balancer, was lost."""

import shlex
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Final

import click

from dws.auth.keys import ClusterKeys, admin_key
from dws.catalog.disk import freshness
from dws.catalog.disk.copy_store import CLOSURE_REQUEST
from dws.cli import exits, output
from dws.cli.help_layout import examples
from dws.cli.hosts.connection import host_command, saved_host
from dws.cli.prompts import confirm, preview, require_terminal, yes_option
from dws.cli.session import Session
from dws.errors import Refused, TimedOut, TryAgain, Unreachable
from dws.host.coordinator.votes import recovered
from dws.host.copy_recovery import prefers_copy, request_promotion
from dws.host.directory import HostDirectory
from dws.host.etcd.seats import own_entry
from dws.host.link.client import fetch_reports, newest_roster
from dws.host.roster import Roster
from dws.protocol.names import ROSTER_PAGE
from dws.runtime.files.atomic_files import write_atomic
from dws.runtime.files.owners import as_owner
from dws.runtime.files.store_directory import CATALOG_NAME
from dws.sdk.client import connect
from dws.supervisor.node_group import lock_directory

_TIMEOUT_S: Final = 3.0


@examples("""
  systemctl stop dws && dws host recover --data /var/lib/dws && systemctl start dws
""")
@click.command()
@yes_option
@host_command
def recover(session: Session, /, yes: bool) -> int:
    """Continue on this host after the other voting hosts were lost.

    Use this only if two of the three voting hosts, or the only balancer, are gone for good. Stop this host
    first. It then becomes the only balancer, and the other surviving hosts follow it. Afterwards, remove the
    lost hosts and invite new ones.

    If all hosts are lost, use `dws setup --from-backup` or `dws host run --from-backup` instead.
    """
    directory, saved = saved_host(session)
    remedy = "stop this host first (`systemctl stop dws`, or its container)"
    with as_owner(directory.roster_file), lock_directory(directory.path, remedy):
        keys = ClusterKeys.load(directory.keys)
        roster = newest_roster(saved, keys, _TIMEOUT_S)
        if (host := own_entry(directory, roster)) is None:
            raise Refused("this host was removed from the cluster; recover on another host")
        _check_no_leader(directory, roster)
        has_catalog = host.runs_balancer and (directory.balancer / CATALOG_NAME).exists()
        up = {host.id, *fetch_reports(roster.hosts, keys, _TIMEOUT_S)}
        better = [it.name for it in roster.hosts if it.runs_balancer and it.id in up and it != host]
        if better and not has_catalog:
            raise Refused(f"this host has no catalog; recover on {' or '.join(better)}")
        lost = [it.name for it in roster.hosts if it.id not in up]
        if not yes and not _is_confirmed(session, host.name, lost):
            return exits.FAILED
        may_lag = bool(roster.external_peers) or len(roster.balancers) > 1
        if uses_copy := prefers_copy(directory, has_catalog):
            request_promotion(directory)
        elif has_catalog and may_lag:
            write_atomic(directory.balancer / CLOSURE_REQUEST, "")
        directory.save_roster(recovered(roster, host))
    if roster.external_peers:
        output.warn("the cluster leaves your etcd and starts its own; remove `peers` from its settings")
    has_catalog |= uses_copy
    lines = [f"{host.name} is now the only balancer.", *(_about_copy(directory) if uses_copy else ())]
    text = "\n".join([*lines, *_next_steps(directory, lost, has_catalog, may_lag or uses_copy)])
    session.print_result({"name": host.name, "lost": lost, "needs_rebuild": not has_catalog}, text)
    return exits.OK


def _about_copy(directory: HostDirectory) -> Iterator[str]:
    yield "It starts from its copy of the catalog, and adds newer uploads from the disks."
    if confirmed_at := freshness.confirmed_at(directory.catalog_copy):
        moment = datetime.fromtimestamp(confirmed_at, UTC)
        yield f"The copy was current at {moment:%F %T} UTC."


def _next_steps(directory: HostDirectory, lost: list[str], has_catalog: bool, may_lag: bool) -> Iterator[str]:
    if has_catalog:
        yield "Start it."
    else:
        yield "It has no catalog. Start all other hosts that still have their disks, and then run this once"
        yield f"as the directory's owner: dws host run --data {shlex.quote(str(directory.path))} --rebuild"
    if may_lag or not has_catalog:
        yield "Its folders will be closed. Repeat any lost change, and then run: dws bucket confirm /"
    for name in lost:
        yield f"If {name} will not return, remove it afterwards: dws host remove {name}"
    if lost:
        yield "Until then, uploads fail if too few web servers are left for all copies."


def _check_no_leader(directory: HostDirectory, roster: Roster) -> None:
    with connect(",".join(roster.balancers), key=admin_key(directory.keys), timeout_s=_TIMEOUT_S) as client:
        try:
            client.stat([ROSTER_PAGE])
        except (Unreachable, TimedOut, TryAgain):
            return
    raise Refused("the cluster has a leading balancer and needs no recovery; start this host again")


def _is_confirmed(session: Session, name: str, lost: list[str]) -> bool:
    require_terminal("a recovery")
    warnings = [
        f"Hosts that do not answer: {', '.join(lost) or 'none'}.",
        "If they are only cut off from this host, the cluster splits in two.",
        "Changes that have not reached this host are lost.",
    ]
    preview(session, warnings, asks=True)
    return confirm(f"Make {name} the only balancer?")
