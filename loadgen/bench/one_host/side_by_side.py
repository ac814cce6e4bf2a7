"""A dws host beside Caddy plus MinIO, each with the same site and an empty bucket, over plain HTTP."""

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from loadgen.bench.comparison import in_turn
from loadgen.bench.one_host.servers import Caddy, DwsHost, MinIO
from loadgen.bench.process_usage import Nodes
from loadgen.bench.run import Run


class Side(NamedTuple):
    """One side of the comparison. The keys of its rows start with `name`."""

    name: str
    site_url: str
    store: DwsHost | MinIO
    processes: Nodes


@contextmanager
def side_by_side(run: Run, directory: Path, site: Path) -> Iterator[Sequence[Side]]:
    """Start the servers, and yield both sides in this round's order."""
    with (
        Caddy(run, directory / "caddy", site.parent, None) as caddy,
        MinIO(run, directory / "minio") as minio,
        DwsHost(run, directory / "host") as host,
    ):
        host.deploy(site)
        sides = [
            Side("host", f"{host.url}/{site.name}", host, host.processes),
            Side("peers", f"{caddy.url}/{site.name}", minio, [*caddy.processes, *minio.processes]),
        ]
        for side in sides:
            side.store.bucket().ask("PUT", "")
        os.sync()
        yield in_turn(run, sides)
