"""The `dws doctor` rules for free space, and for the history that uses it. They perform no I/O."""

import shlex
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from dws.diagnostics.findings import Finding, notice, problem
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


def server_space_findings(server: ServerStatus, status: ClusterStatus) -> Iterator[Finding]:
    """Yield a problem for a full web server, or a notice for one that is nearly full."""
    if not _is_low(server):
        return
    purge = "purge history, " if _has_much_history(status) else ""
    quota = "" if server.disk_full else "raise its --quota if the disk has space, "
    remedy = f"{purge}free disk space, {quota}or add another server"
    if _has_space(server):
        text = f"is nearly full: {server.bytes_free:,} of {_capacity(server):,} bytes are left"
        yield notice("disk-low", server.name, text, f"{remedy} and run `dws rebalance`")
    else:
        yield problem(
            "disk-full", server.name,
            f"{'its disk' if server.disk_full else 'it'} is full: {server.bytes_free:,} bytes are left for "
            "uploads, and larger uploads skip this server",
            f"{remedy} and drain this one",
        )  # fmt: skip


def cluster_space_findings(status: ClusterStatus, live: Sequence[ServerStatus]) -> Iterator[Finding]:
    """Yield a problem if there are enough live servers for all copies, but too few of them have space."""
    full = [server for server in live if not _has_space(server)]
    if len(live) - len(full) < status.copies <= len(live):
        free = sorted((server.bytes_free for server in live), reverse=True)[status.copies - 1]
        remove = "purge history" if _has_much_history(status) else "remove pages and purge any history"
        quotas = "" if all(server.disk_full for server in full) else "raise --quota where disks have space, "
        yield problem(
            "no-room", "cluster",
            f"at most {free:,} more bytes fit on {status.copies} web servers: larger puts fail",
            f"{remove}, {quotas}free disk space, or add web servers",
        )  # fmt: skip


def is_filled_by_history(status: ClusterStatus) -> bool:
    """Return True if a web server is short of space, and purging kept versions would help."""
    return _has_much_history(status) and any(map(_is_low, status.servers))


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
    return server.state in (ALIVE, SUSPECT, DRAINING) and server.bytes_free <= _LOW_SHARE * _capacity(server)


def _has_space(server: ServerStatus) -> bool:
    return server.bytes_free > min(FREE_SHARE * _capacity(server), BATCH_MAX_BYTES)
