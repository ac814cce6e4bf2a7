"""The `dws doctor` rules for free space, and for the history that uses it. They perform no I/O."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from dws.doctor.rules.findings import Finding, ServerProbe, notice, problem
from dws.primitives.plurals import counted
from dws.protocol.capacity import Capacity, Space
from dws.protocol.limits import GIB
from dws.protocol.messages import ALIVE, DRAINING, SUSPECT, ClusterStatus, ServerStatus
from dws.tenancy.history import history_remedy
from dws.tenancy.records import ROOT
from dws.tenancy.space import breakdown_text, remedy_of

#: History is named as a cause if it is more than this fraction of all stored data.
_HISTORY_SHARE: Final = 0.05
_BUCKETS_MAX: Final = 5
#: A server is reported if less than this fraction of its disk's inodes is free.
_INODES_SHARE: Final = 0.1
#: A file system is nearly full below both limits, however little of it the pages take.
_DISK_LOW_SHARE: Final = 0.1
_DISK_LOW_BYTES: Final = 5 * GIB
#: A server gets a notice if it will be full within this time.
_FILLING_S: Final = 7 * 86_400
_RUNNING: Final = (ALIVE, SUSPECT, DRAINING)


def server_space_findings(
    server: ServerStatus, status: ClusterStatus, probe: ServerProbe | None = None
) -> Iterator[Finding]:
    """Yield problems for a web server that refuses uploads, and notices for one that soon will."""
    if server.state not in _RUNNING:
        return
    if server.inodes_free < _INODES_SHARE * server.inodes:
        yield (problem if server.disk_full else notice)(
            "inodes-low", server.name,
            f"its disk has {server.inodes_free:,} of {server.inodes:,} inodes left, and is full without any",
            "delete other files on that file system (see `du --inodes`), enlarge it, or add a disk",
        )  # fmt: skip
    free, stores = _freeing_remedy(status), _stores_text(status)
    quota = "" if server.disk_full else "raise its --quota if the disk has space, "
    remedy = f"{free}; or free disk space, {quota}or add another server"
    if Space.of(server).is_full:
        has_other_room = not Capacity.of(status.servers, status.copies).is_full
        yield problem(
            "disk-full", server.name,
            f"{'its disk' if server.disk_full else 'it'} is full: {server.bytes_free:,} bytes are left for "
            f"uploads, and larger uploads {'skip this server' if has_other_room else 'fail'}{stores}",
            _full_disk_remedy(server, free) if server.disk_full else remedy,
        )  # fmt: skip
        return
    if server.refused_bytes:
        text = f"recently refused an upload for lack of space, at {server.refused_bytes:,} bytes"
        if server.refused_bytes <= server.bytes_free:
            text += "; the disk shows free space, so check the file system's own quotas"
        yield problem("uploads-refused", server.name, text + stores, remedy)
    left = f"{server.bytes_free:,} of {Space.of(server).size_bytes:,} bytes are left{stores}"
    remedy += " and run `dws rebalance`"
    if _is_low(server):
        yield notice("disk-low", server.name, f"is nearly full: {left}", remedy)
    elif probe:
        yield from _filled_by_others(server, probe)
    if _is_filling(server):
        text = f"will be full in {server.full_in_s / 86_400:.1f} days at its recent rate: {left}"
        yield notice("disk-filling", server.name, text, remedy)


def _filled_by_others(server: ServerStatus, probe: ServerProbe) -> Iterator[Finding]:
    free_bytes, size_bytes = (probe.counters.get(f"disk {it} bytes", 0) for it in ("free", "size"))
    if free_bytes < min(_DISK_LOW_SHARE * size_bytes, _DISK_LOW_BYTES):
        text = f"its disk is nearly full: {free_bytes:,.0f} of {size_bytes:,.0f} bytes are left"
        remedy = "files of other programs take most of it: delete some (see `du -x`), or enlarge the disk"
        yield notice("disk-low", server.name, text, remedy)


def _full_disk_remedy(server: ServerStatus, free: str) -> str:
    return (
        f"free disk space until `df` shows 100 MiB; uploads then resume by themselves. Stored files take"
        f" {server.bytes_stored:,} bytes there, and dws's metadata {server.metadata_bytes:,}. If other files"
        " take the rest (see `du -x`), stop the program that writes them and delete them. Otherwise"
        f" {free}; or enlarge the disk, or add another one"
    )


def cluster_space_findings(status: ClusterStatus, live: Sequence[ServerStatus]) -> Iterator[Finding]:
    """Yield problems if there are enough live servers for all copies, but uploads or repair lack space."""
    if len(live) < status.copies:
        return
    for folder in status.refused_folders:
        text = "its uploads are refused, because its history fills the disks; other buckets get the rest"
        yield problem("history-full", folder, text, history_remedy(folder))
    if status.repair.lacks_space:
        text = f"repair of {status.repair.missing_bytes:,} bytes is held back, to leave space for uploads"
        yield problem("repair-held", "cluster", text, more_space_remedy(status))
    capacity, full = Capacity.of(live, status.copies), [it for it in live if Space.of(it).is_full]
    fits = (
        f"at most {capacity.largest_upload_bytes:,} more bytes fit on {counted(status.copies, 'web server')}"
    )
    quotas = "" if full and all(it.disk_full for it in full) else "raise --quota where disks have space, "
    remedy = f"{_freeing_remedy(status)}; or {quotas}free disk space, or add web servers"
    if capacity.is_full:
        yield problem("no-room", "cluster", f"{fits}: larger puts fail{_stores_text(status)}", remedy)
    elif status.refused_bytes:
        text = f"an upload of {status.refused_bytes:,} bytes was recently refused for lack of space: {fits}"
        yield problem("uploads-refused", "cluster", text + _stores_text(status), remedy)


def is_short_of_space(status: ClusterStatus) -> bool:
    """Return True if a web server is nearly full or soon will be, or if an upload has not fit."""
    is_short = any(_is_low(it) or _is_filling(it) or it.refused_bytes for it in status.servers)
    return is_short or status.refused_bytes > 0


def is_filled_by_history(status: ClusterStatus) -> bool:
    """Return True if a web server is short of space, and purging kept versions would help."""
    return _has_much_history(status) and is_short_of_space(status)


def history_finding(status: ClusterStatus, kept: Mapping[str, int]) -> Finding:
    """Return the finding that history fills the disks. `kept` has the size of each bucket's history."""
    share = status.kept_bytes / (status.kept_bytes + status.bytes_visible)
    text = f"history keeps {status.kept_bytes:,} bytes of old versions, {share:.0%} of all stored data"
    largest = sorted(filter(kept.get, kept), key=lambda name: -kept[name])[:_BUCKETS_MAX]
    if largest:
        text += "; most of it in " + ", ".join(f"{name} ({kept[name]:,} bytes)" for name in largest)
        capacity = Capacity.of(status.servers, status.copies)
        left_bytes = max(0, capacity.free_bytes - capacity.left_to_others_bytes(kept[largest[0]]))
        text += f"; uploads to {largest[0]} will be refused first, after {left_bytes:,} more bytes"
    remedy = history_remedy(largest[0] if largest else ROOT)
    return notice("history-large", "cluster", text, f"removed files stay in history; {remedy}")


def more_space_remedy(status: ClusterStatus) -> str:
    return f"add a disk or a host, raise --quota where disks have space, or {_freeing_remedy(status)}"


def _freeing_remedy(status: ClusterStatus) -> str:
    if remedy := remedy_of(status.space, is_for_disks=True):
        return remedy
    return "purge history" if _has_much_history(status) else "remove what `dws bucket ls` shows"


def _stores_text(status: ClusterStatus) -> str:
    """Return a clause that says what takes the cluster's space."""
    return f"; the cluster has {breakdown_text(status.space)}"


def _has_much_history(status: ClusterStatus) -> bool:
    return status.kept_bytes > _HISTORY_SHARE * (status.kept_bytes + status.bytes_visible)


def _is_low(server: ServerStatus) -> bool:
    return server.state in _RUNNING and Space.of(server).is_low


def _is_filling(server: ServerStatus) -> bool:
    return 0 <= server.full_in_s < _FILLING_S
