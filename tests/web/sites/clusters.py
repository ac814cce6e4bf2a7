"""What the HTTP tests need of a cluster, beyond what the launcher offers."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress

from dws.protocol.config import Config
from tests.support.launcher.launch import Cluster
from tests.support.launcher.nodes import QUICK

#: Settings for a NodeCluster in which no test waits for a node to be declared dead.
DEFAULT_TIMERS = {field: getattr(Config(), field) for field in QUICK}
#: Settings with which no server becomes suspect on a slow host, because that alone would move the reads.
PATIENT = {"suspect_s": 30, "down_dead_s": 60, "dead_s": 60}


@contextmanager
def proxy_gateway(cluster: Cluster, *flags: object) -> Iterator[str]:
    """Run another gateway, called `proxy`, for the duration of the block. Yield its URL."""
    try:
        yield cluster.serve("gateway", "proxy", "--mode", "proxy", *flags)
    finally:
        cluster.stop("proxy")


def staged_bytes(cluster: Cluster) -> int:
    """Return the size of the files of unfinished uploads, on all web servers."""
    size_bytes = 0
    for file in cluster.directory.glob("*/staging/*"):
        with suppress(FileNotFoundError):  # The server has removed the file since it was listed.
            size_bytes += file.stat().st_size
    return size_bytes
