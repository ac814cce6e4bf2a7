"""The `dws doctor` rules for free space, and for the history that uses it. They perform no I/O."""

import shlex
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from dws.diagnostics.findings import Finding, notice, problem
from dws.primitives.plurals import counted
from dws.protocol.limits import BATCH_MAX_BYTES
from dws.protocol.messages import ALIVE, DRAINING, SUSPECT, ClusterStatus, ServerStatus
from dws.tenancy.records import ROOT

#: A server is full (a problem) if its free space is below both this fraction of its capacity and one batch.
FREE_SHARE: Final = 0.05
#: A server gets a notice if its free space is below this fraction of its capacity.
_LOW_SHARE: Final = 0.2
#: History is named as a cause if it is more than this fraction of all stored data.
_HISTORY_SHARE: Final = 0.05
_BUCKETS_MAX: Final = 5
#: A server is reported if less than this fraction of its disk's inodes is free.
_INODES_SHARE: Final = 0.1
#: A server gets a notice if it will be full within this time.
_FILLING_S: Final = 7 * 86_400
_RUNNING: Final = (ALIVE, SUSPECT, DRAINING)


def server_space_findings(server: ServerStatus, status: ClusterStatus) -> Iterator[Finding]:
    """Yield problems for a web server that refuses uploads, and notices for one that soon will."""
    if server.state not in _RUNNING:
        return
    if server.inodes_free < _INODES_SHARE * server.inodes:
        yield (problem if server.disk_full else notice)(
            "inodes-low", server.name,
            f"its disk has {server.inodes_free:,} of {server.inodes:,} inodes left, and is full without any",
            "delete other files on that file system (see `du --inodes`), enlarge it, or add a disk",
        )  # fmt: skip
    purge = "purge history, " if _has_much_history(status) else ""
    quota = "" if server.disk_full else "raise its --quota if the disk has space, "
    remedy = f"{purge}free disk space, {quota}or add another server"
    if not _has_space(server):
        yield problem(
            "disk-full", server.name,
            f"{'its disk' if server.disk_full else 'it'} is full: {server.bytes_free:,} bytes are left for "
            "uploads, and larger uploads skip this server",
            f"{remedy} and drain this one",
        )  # fmt: skip
        return
    if server.refused_bytes:
        text = f"recently refused an upload for lack of space, at {server.refused_bytes:,} bytes"
        if server.refused_bytes <= server.bytes_free:
            text += "; the disk shows free space, so check the file system's own quotas"
        yield problem("uploads-refused", server.name, text, remedy)
    left = f"{server.bytes_free:,} of {_capacity(server):,} bytes are left"
    remedy += " and run `dws rebalance`"
    if _is_low(server):
        yield notice("disk-low", server.name, f"is nearly full: {left}", remedy)
    if _is_filling(server):
        text = f"will be full in {server.full_in_s / 86_400:.1f} days at its recent rate: {left}"
        yield notice("disk-filling", server.name, text, remedy)


def cluster_space_findings(status: ClusterStatus, live: Sequence[ServerStatus]) -> Iterator[Finding]:
    """Yield a problem if there are enough live servers for all copies, but too few of them have space."""
    full = [server for server in live if not _has_space(server)]
    if len(live) < status.copies:
        return
    free = sorted((server.bytes_free for server in live), reverse=True)[status.copies - 1]
    fits = f"at most {free:,} more bytes fit on {counted(status.copies, 'web server')}"
    remove = "purge history" if _has_much_history(status) else "remove pages and purge any history"
    quotas = "" if full and all(it.disk_full for it in full) else "raise --quota where disks have space, "
    remedy = f"{remove}, {quotas}free disk space, or add web servers"
    if len(live) - len(full) < status.copies:
        yield problem("no-room", "cluster", f"{fits}: larger puts fail", remedy)
    elif status.refused_bytes:
        text = f"an upload of {status.refused_bytes:,} bytes was recently refused for lack of space: {fits}"
        yield problem("uploads-refused", "cluster", text, remedy)


def is_filled_by_history(status: ClusterStatus) -> bool:
    """Return True if a web server is short of space, and purging kept versions would help."""
    is_short = any(_is_low(it) or _is_filling(it) or it.refused_bytes for it in status.servers)
    return _has_much_history(status) and (is_short or status.refused_bytes > 0)


def history_finding(status: ClusterStatus, kept: Mapping[str, int]) -> Finding:
    """Return the finding that history fills the disks. `kept` has the size of each bucket's history."""
    share = status.kept_bytes / (status.kept_bytes + status.bytes_visible)
    text = f"history keeps {status.kept_bytes:,} bytes of old versions, {share:.0%} of all stored data"
    largest = sorted(filter(kept.get, kept), key=lambda name: -kept[name])[:_BUCKETS_MAX]
    if largest:
        text += "; most of it in " + ", ".join(f"{name} ({kept[name]:,} bytes)" for name in largest)
    return notice(
        "history-large", "cluster", text,
        f"removed pages stay in history; `{purge_command(*largest[:1])} --erase` frees the space of all old"
        " versions that are not locked; to keep fewer of them, see `dws bucket set --help`",
    )  # fmt: skip


def purge_command(bucket: str = ROOT) -> str:
    """Return the command that purges a bucket's history. It never names `/`, which means all buckets."""
    return f"dws history {'NAME' if bucket == ROOT else shlex.quote(f'/{bucket}/')} --purge"


def _has_much_history(status: ClusterStatus) -> bool:
    return status.kept_bytes > _HISTORY_SHARE * (status.kept_bytes + status.bytes_visible)


def _capacity(server: ServerStatus) -> int:
    return server.bytes_free + server.bytes_stored


def _is_low(server: ServerStatus) -> bool:
    return server.state in _RUNNING and server.bytes_free <= _LOW_SHARE * _capacity(server)


def _is_filling(server: ServerStatus) -> bool:
    return 0 <= server.full_in_s < _FILLING_S


def _has_space(server: ServerStatus) -> bool:
    return server.bytes_free > min(FREE_SHARE * _capacity(server), BATCH_MAX_BYTES)
