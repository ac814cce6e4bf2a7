"""What S3 clients of a surviving host notice when another host is lost."""

import random
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Final, NamedTuple

from dws.protocol.limits import KIB
from loadgen.bench.bucket import Bucket
from loadgen.bench.driving import DriverFailed
from loadgen.bench.one_host.servers import ACCESS_KEY
from loadgen.bench.three_hosts.clusters import HOSTS, Cluster
from patterns.zeromq import interrupts

_OBJECT_BYTES: Final = 4 * KIB
_INTERVAL_S: Final = 0.2


class Outcome(NamedTuple):
    """The result of one request. `error` is empty if the request succeeded."""

    key: str
    wait_s: float
    error: str = ""


def lose_leader(cluster: Cluster, count: int) -> tuple[list[Outcome], list[Outcome]]:
    """Switch the leader's host off, and return the outcomes of the next `count` reads and `count` writes.

    Requests start on a fixed schedule, so a server that stalls gets as many as one that refuses at once.
    """
    leader = cluster.leader()
    survivor, witness = (bucket_at(cluster, host) for host in HOSTS if host != leader)
    # These objects arrive through another host and are read once, so no read comes from a gateway's cache.
    for number in range(count):
        witness.ask("PUT", f"before/{number}", _content(f"before/{number}"))
    reads, writes = [], []
    with ThreadPoolExecutor(2 * count) as pool:
        cluster.switch_off(leader)
        for number in range(count):
            reads.append(pool.submit(timed_request, survivor, "GET", f"before/{number}"))
            writes.append(pool.submit(timed_request, survivor, "PUT", f"after/{number}"))
            interrupts.sleep(_INTERVAL_S)
        acknowledged = [write.result().key for write in writes if not write.result().error]
        for check in pool.map(lambda key: timed_request(witness, "GET", key), acknowledged):
            if check.error:
                raise DriverFailed(f"an acknowledged write cannot be read back: {check.error}")
    return [read.result() for read in reads], [write.result() for write in writes]


def timed_request(bucket: Bucket, method: str, key: str) -> Outcome:
    """Send one GET or PUT without retries. Raise DriverFailed if a GET returns wrong content."""
    content = _content(key)
    began = time.monotonic()
    try:
        body = bucket.ask(method, key, content if method == "PUT" else b"")
    except DriverFailed as error:
        return Outcome(key, time.monotonic() - began, str(error))
    if method == "GET" and body != content:
        raise DriverFailed(f"{bucket.url} returned wrong content for {key}")
    return Outcome(key, time.monotonic() - began)


def bucket_at(cluster: Cluster, host: int) -> Bucket:
    url, secret_key = cluster.endpoint(host)
    return Bucket(url, ACCESS_KEY, secret_key)


def _content(key: str) -> bytes:
    return random.Random(key).randbytes(_OBJECT_BYTES)
