"""The etcd member of a seat in the roster: its addresses, its data directory and its start."""

import shutil
from pathlib import Path
from typing import NoReturn
from urllib.parse import urlencode

from dws.errors import Refused
from dws.host.directory import HostDirectory
from dws.host.etcd.certificates import ensure_certificates
from dws.host.etcd.member import peer_url
from dws.host.roster import Host, Roster, Seat
from dws.stores.etcd.address import MANAGED_PREFIX
from dws.supervisor import etcd_members
from dws.supervisor.etcd_members import EtcdMember


def can_vote() -> bool:
    """Return True if this host has the software to run an etcd member."""
    return etcd_members.is_installed()


def own_entry(directory: HostDirectory, roster: Roster) -> Host | None:
    identity = directory.identity()
    return roster.host(identity.host_id) if identity else None


def peers_of(directory: HostDirectory, roster: Roster) -> str:
    """Return this host's --peers value for the managed etcd, and write the certificates that it names."""
    own = own_entry(directory, roster)
    voters = [host for host in roster.hosts if host.seat and (host.seat.is_voter or host.seat.is_first)]
    if own is None or not voters:
        raise Refused("cannot connect to etcd: the roster does not list this host, or lists no etcd member")
    tls = ensure_certificates(directory, roster.etcd_id, own.address)
    members = ",".join(str(host.etcd_client) for host in sorted(voters, key=lambda host: host.id != own.id))
    files = urlencode({"ca": tls.authority, "cert": tls.pair, "key": tls.pair}, safe="/")
    return f"etcds://{members}/{MANAGED_PREFIX}?{files}"


def seat_directory(directory: HostDirectory, seat: Seat) -> Path:
    return directory.etcd / f"seat-{seat.id}"


def has_lost_data(directory: HostDirectory, seat: Seat) -> bool:
    """Return True if the member must not start, because it has forgotten its votes and confirmed writes."""
    return seat.is_voter and not etcd_members.has_data(seat_directory(directory, seat))


def remove_former_seats(directory: HostDirectory, seat: Seat | None) -> None:
    """Delete the data of all seats but `seat`. Their members must have exited."""
    for each in directory.etcd.glob("seat-*"):
        if each.is_dir() and (seat is None or each != seat_directory(directory, seat)):
            shutil.rmtree(each)


def arguments(directory: HostDirectory, host: Host, bind: str = "") -> list[str]:
    """Return the `dws serve` arguments for the host's seat. A promotion does not change them."""
    assert host.seat is not None
    member = EtcdMember(host.seat.id, host.etcd_client.port, host.etcd_peer.port)
    # The host may have moved since it got the seat. A member with data ignores the addresses of the others.
    own = f"{member.name}={peer_url(host)}"
    cluster = (own if it.startswith(f"{member.name}=") else it for it in host.seat.initial_cluster.split(","))
    return [
        *etcd_members.serve_arguments(member, ",".join(cluster)),
        *("--data", str(seat_directory(directory, host.seat)), "--host-data", str(directory.path)),
        *(("--bind", bind) if bind else ()),
    ]


def run_seat(directory: HostDirectory, member: EtcdMember, data: Path, cluster: str, bind: str) -> NoReturn:
    """Replace this process with etcd. Raise Refused if the saved roster does not allow `member` to start."""
    roster = directory.roster()
    host = own_entry(directory, roster) if roster else None
    if roster is None or host is None or host.seat is None or host.seat.id != member.name:
        raise Refused(f"{directory.roster_file} does not list the etcd member {member.name} for this host")
    if has_lost_data(directory, host.seat):
        raise Refused(
            f"the data of the etcd member in {data} is missing, and an empty member could undo confirmed"
            " writes; mount its disk, or wait until the other hosts have replaced the member"
        )
    tls = ensure_certificates(directory, roster.etcd_id, host.address)
    joins = not host.seat.is_first
    etcd_members.run(member, data, cluster, token=roster.etcd_id, joins=joins, tls=tls, bind=bind)
