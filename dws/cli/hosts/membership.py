"""The `dws host` commands that invite, list, renumber and remove hosts."""

import time
from collections import deque
from typing import Final

import click
import msgspec
from msgspec.structs import replace

from dws.auth.keys import ClusterKeys
from dws.cli import exits, output
from dws.cli.help_layout import examples
from dws.cli.hosts.connection import host_command, observed, open_roster, saved_host
from dws.cli.nodes.maintenance import fewer_copies_option
from dws.cli.progress import ProgressBar
from dws.cli.session import Session
from dws.cli.times import seconds_up_to
from dws.doctor.reports import Answer
from dws.errors import NotConfigured, Refused, TimedOut, TryAgain, Unavailable, Unreachable
from dws.host.coordinator.plan import begin_removal
from dws.host.coordinator.steps import REPORT_TIMEOUT_S, Observation
from dws.host.coordinator.votes import gives_up_etcd
from dws.host.directory import refuse_unfinished_recovery
from dws.host.joining import inviting
from dws.host.joining.admission import VALID_MAX_S
from dws.host.link.client import fetch_reports
from dws.host.moving import address_book
from dws.host.overview.health import moving_remedy, stranded_proxies, survival
from dws.host.overview.listing import HostEntry, HostListing, listing_of
from dws.host.overview.observe import observe
from dws.host.roster import VOTERS, Host, HostState, Roster
from dws.host.roster_store import RosterStore
from dws.protocol.addresses import is_loopback, split_list
from dws.protocol.urls import HOSTS_REPORT
from dws.routing.proxies import all_relayed

_RENUMBER_TIMEOUT_S: Final = 20.0
_POLL_S: Final = 1.0
#: `dws host remove` stops waiting after this time without any progress.
_STALLED_S: Final = 120.0


@examples("""
  dws host invite                        then, on the new host: dws setup --join INVITATION
  dws host invite --address 10.0.0.1     on a first host that has several addresses
""")
@click.command()
@click.option(
    "--expires", "expires_s", type=seconds_up_to(VALID_MAX_S, "7d", least_s=1), default="1h",
    show_default=True, metavar="TIME", help="How long the invitation is valid, such as 10m or 2d.",
)  # fmt: skip
@click.option(
    "--address", default="", metavar="ADDRESS",
    help="Where other hosts reach the first host. By default its only private address, or its only address.",
)  # fmt: skip
@host_command
def invite(session: Session, /, expires_s: float, address: str) -> None:
    """Print an invitation with which another host can join.

    The invitation admits one host, which gets the cluster's key file. Keep it secret until it is used.

    A first host that was started without --bind listens only on 127.0.0.1. Its first invitation makes it
    listen on an address that other hosts can reach.
    """
    expires_at = time.time() + expires_s
    with open_roster(session) as store:
        if directory := session.host_of_keys:
            refuse_unfinished_recovery(directory)
        invitation, moved = inviting.invite(store, expires_at, address)
    if moved:
        output.say(f"{moved.name} now listens on {moved.address}. Clients use {moved.balancer.endpoint}.")
    line, agents = invitation.line(), list(map(str, invitation.agents))
    session.print_result({"schema": 1, "invitation": line, "expires_at": expires_at, "agents": agents}, line)
    output.say(f"This invitation admits one host until {output.time_text(expires_at)}. Keep it secret.")
    if is_loopback(invitation.agents[0].host):
        output.say("The cluster listens on loopback, so the new host must run on this machine:")
        output.say("  dws host run --data DIR --bind 127.0.0.N --join INVITATION")
    else:
        output.say("On the new host, run: /opt/dws/bin/dws setup --join INVITATION")


@click.command(epilog="\b\nExamples:\n  dws host ls\n  dws host ls --data /srv/dws --json\n")
@host_command
def ls(session: Session, /) -> int:
    """List the hosts, and say which failures the cluster survives.

    A star marks the leading balancer. If no balancer leads, the command still works on a host: it shows what
    the hosts report, and exits with code 4.
    """
    if session.gateway:
        from dws.cli.gateway_reports import fetch_report  # direct connections need neither TLS nor HTTP

        _, listing = fetch_report(session, HOSTS_REPORT, Answer[HostListing])
    else:
        with observed(session) as (_, seen):
            listing = listing_of(seen)
    if listing.error:
        output.warn(f"{output.printable(listing.error)}; showing the list that the hosts have saved")
    document = {
        "schema": 1, "hosts": msgspec.to_builtins(listing.hosts), "copies": listing.copies,
        "waiting_for": listing.waiting_for, "survives": listing.survives,
        "survives_any_host": listing.survives_any_host,
    }  # fmt: skip
    notes = [f"{entry.name}: {problem}" for entry in listing.hosts for problem in entry.problems]
    if listing.waiting_for and listing.has_leader:
        notes.append(f"Waiting for {listing.waiting_for}.")
    if listing.advice:
        notes.append(listing.advice)
    headings = ("NAME", "ADDRESS", "VERSION", "ROLES", ">DISKS", ">USED", ">METADATA", ">FREE", "HEALTH")
    table = output.table(headings, map(_row, listing.hosts))
    session.print_result(document, "\n".join((table, "", *map(output.printable, (*notes, listing.survives)))))
    return exits.OK if listing.has_leader else exits.UNREACHABLE


def _row(entry: HostEntry) -> list[str]:
    roles = ",".join(f"{role}*" if role == "balancer" and entry.is_leader else role for role in entry.roles)
    return [
        entry.name, entry.address, entry.version or "-", roles or "-", str(len(entry.disks)),
        _total([it.bytes_stored for it in entry.disks]), _total([it.metadata_bytes for it in entry.disks]),
        _total([it.bytes_free for it in entry.disks]), entry.health,
    ]  # fmt: skip


def _total(sizes: list[int | None]) -> str:
    known = [size for size in sizes if size is not None]
    return output.bytes_text(sum(known)) if known else "-"


@click.command(epilog="\b\nExamples:\n  dws host renumber 10.1.0.11 10.1.0.12 10.1.0.13\n")
@click.argument("addresses", metavar="ADDRESS...", nargs=-1, required=True)
@host_command
def renumber(session: Session, /, addresses: tuple[str, ...]) -> int:
    """Reconnect the hosts after all their addresses have changed.

    First start every host with its new address in --bind. Then run this command once, on any host, with the
    new addresses in any order. Write ADDRESS:PORT for a host whose --port has changed too. No data is lost,
    and the command is safe to repeat.

    A single host that starts at a new address needs no command.
    """
    directory, saved = saved_host(session)
    keys, given = ClusterKeys.load(directory.keys), split_list(",".join(addresses))
    found = address_book.renumber(saved, given, keys, session.timeout_s or _RENUMBER_TIMEOUT_S)
    missing = [host.name for host in saved.hosts if all(each.id != host.id for each in found)]
    hosts = [{"name": host.name, "address": host.address, "port": host.port} for host in found]
    lines = [f"{host.name} is at {host.balancer}." for host in found]
    if missing:
        output.warn(f"no answer from {', '.join(missing)}; repeat this command with all the new addresses")
    else:
        lines.append("The hosts know each other again. `dws host ls` shows when they are healthy.")
    session.print_result({"hosts": hosts, "missing": missing}, "\n".join(lines))
    return exits.FAILED if missing else exits.OK


@examples("""
  dws host remove dws-3              move its files, and wait until it is gone
  dws host remove dws-3 --cancel     keep the host after all
""")
@click.command()
@click.argument("name")
@click.option("--force", is_flag=True, help="Remove a dead host even if it may have the last copy of a file.")
@fewer_copies_option
@click.option("--no-wait", is_flag=True, help="Return as soon as the removal has started.")
@click.option("--cancel", is_flag=True, help="Cancel a removal that has not finished.")
@host_command
def remove(
    session: Session, /, name: str, force: bool, fewer_copies: bool, no_wait: bool, cancel: bool
) -> None:
    """Remove a live or dead host from the cluster.

    A live host keeps serving until other hosts have taken over its files. It then stops, and keeps its data.
    First take its address out of your DNS records. If it has a vote or the only balancer, another host takes
    that over. With fewer than three hosts left, the cluster is no longer highly available, and stops etcd.

    To move a single host to a new server, let that server join, move any proxies with `dws proxy move`, and
    then remove the old host.

    Ctrl-C stops waiting, but the removal continues. Run the command again to keep waiting.
    """
    if cancel and (force or fewer_copies or no_wait):
        raise click.UsageError("--cancel cannot be combined with --force, --fewer-copies or --no-wait")
    with open_roster(session) as store:
        host = _named(_read(store), name)
        if cancel:
            _cancel(store, name)
            state = "staying"
        else:
            _begin(store, name, force, fewer_copies)
            if not no_wait:
                _wait(store, host)
                output.say(f"{host.name} still has the cluster's key file and stored files; erase its disks")
                output.say(output.printable(survival(observe(store, store.known)).sentence))
            state = "leaving" if no_wait else "removed"
    session.print_result({"name": host.name, "state": state}, f"{host.name} is {state}; see `dws host ls`")


def _read(store: RosterStore) -> Roster:
    try:
        return store.read()
    except (Unreachable, TimedOut, TryAgain):
        output.say("a removal needs a leading balancer; if none can return, see `dws host recover --help`")
        raise


def _named(roster: Roster, name: str) -> Host:
    if (host := roster.named(name)) is None:
        names = ", ".join(it.name for it in roster.hosts)
        raise NotConfigured(f"unknown host {name!r}; the hosts are {names}")
    return host


def _begin(store: RosterStore, name: str, force: bool, fewer_copies: bool) -> None:
    is_silent = False

    def edit(roster: Roster) -> Roster:
        nonlocal is_silent
        reports = fetch_reports(roster.hosts, store.keys, REPORT_TIMEOUT_S)
        is_silent = _named(roster, name).id not in reports
        seen = Observation(roster, store.client.status(), reports)
        leaving = begin_removal(seen, _named(roster, name), force=force, fewer_copies=fewer_copies)
        if stranded and not is_silent:
            raise Refused(f"cannot remove {name}: {stranded}; {remedy}")
        return leaving

    before = store.read()
    stranded = stranded_proxies(all_relayed(store.client.internal.config()), before, _named(before, name))
    remedy = moving_remedy(before, _named(before, name))
    after = store.change(edit)
    if is_silent:
        output.warn(
            f"could not tell {name}. If it is only cut off, stop it, or it keeps serving public sites"
        )
    if stranded:
        output.warn(output.printable(f"{stranded}; {remedy}"))
    if after.balancers == [_named(after, name).balancer.endpoint]:
        output.warn(f"the balancer moves, so native clients of {after.balancers[0]} need its new address")
    if after.copies < before.copies:
        output.warn(f"the number of copies of each file falls to {after.copies} until another host joins")
    if _count_staying(after) < VOTERS <= _count_staying(before):
        output.warn("only two hosts remain, so the cluster is not highly available until another host joins")


def _count_staying(roster: Roster) -> int:
    return sum(not host.state.is_leaving for host in roster.hosts)


def _cancel(store: RosterStore, name: str) -> None:
    def edit(roster: Roster) -> Roster:
        host = _named(roster, name)
        kept = replace(host, state=HostState.ACTIVE, is_forced_out=False, accepts_fewer_copies=False)
        return roster.with_host(kept) if host.state.is_leaving else roster

    host = _named(store.change(edit), name)
    for server in store.client.status().servers:
        if server.name in host.servers and server.draining:
            store.client.resume(server.name, server.number)


def _wait(store: RosterStore, host: Host) -> None:
    """Show the progress until the removal has finished. Raise DwsError if it stalls."""
    # A removal that lacks space names the same few pages in turn, which is no progress.
    recent, changed_at = deque[str](maxlen=int(_STALLED_S / _POLL_S)), time.monotonic()
    with ProgressBar(f"remove {host.name}") as bar:
        while (progress := _progress(store, host)) is not None:
            if progress not in recent:
                recent.append(progress)
                changed_at = time.monotonic()
            elif time.monotonic() - changed_at > _STALLED_S:
                text = f"the removal of {host.name} is still {progress}. It continues in the background"
                if (roster := store.known) and roster.host(host.id) and not roster.succession:
                    text += f"; `dws host remove {host.name} --cancel` ends it"
                raise TimedOut(text)
            bar.report(output.printable(progress))
            time.sleep(_POLL_S)


def _progress(store: RosterStore, host: Host) -> str | None:
    """Return what the removal is waiting for, or None if it has finished."""
    try:
        roster = store.read()
    except (Unreachable, TimedOut, TryAgain, Unavailable):
        # The leading balancer may be the one that is leaving.
        return "waiting for a balancer to answer"
    if (current := roster.host(host.id)) is None and not gives_up_etcd(roster):
        return None
    if current and not current.state.is_leaving:
        raise Refused(f"the removal of {host.name} was cancelled")
    reports = fetch_reports([it for it in roster.hosts if it.runs_balancer], store.keys, REPORT_TIMEOUT_S)
    awaited = max((it.waiting_for for it in reports.values()), default="")
    return f"waiting for {awaited}" if awaited else "in progress"
