"""The layout of separate `dws serve` processes, for tests in which a node stays down or is damaged."""

import shutil
from pathlib import Path

import lmdb

from dws.stores.interface import Identity
from dws.stores.pages.page_tables import decode_identity
from dws.supervisor.supervisor import BALANCER, WEBSERVER
from loadgen.drill.disks import StalledDisk
from tests.support.launcher.cluster import Cluster, accepts_uploads, new_keys
from tests.support.launcher.resources import peak_bytes

MAP_BYTES = 1 << 36
#: Short timers, because tests kill nodes and wait for the consequences. Uploads are direct, as on a host.
QUICK = {
    "beat_s": 0.1, "down_dead_s": 1.0, "dead_s": 4.0, "repair_after_s": 0.0, "probe_s": 0.5, "behind_s": 0.5,
    "job_reissue_s": 2.0, "direct_uploads": True,
}  # fmt: skip


class NodeCluster(Cluster):
    """A balancer, and web servers called web-1, web-2 and so on, which get `flags`.

    `keys` is a key file, or True for a new one.
    """

    def __init__(
        self, directory: Path, *flags: str, webservers: int = 2, keys: Path | bool | None = None, **settings
    ) -> None:
        super().__init__(directory, keys or None, QUICK | settings)
        if keys is True:
            self.keys = new_keys(directory / "keys")
        self._flags = flags
        self._has_opened_root = False
        self._first_webservers = [f"web-{number + 1}" for number in range(webservers)]

    def begin(self) -> None:
        self.endpoint = self.serve(BALANCER, BALANCER, port=0)
        # The balancer must keep its port across restarts.
        arguments = self.nodes[BALANCER].arguments
        arguments[arguments.index("--port") + 1] = str(self.port)
        for name in self._first_webservers:
            self.add(name, *self._flags)
        self.start(*self.webservers)
        self.wait_alive()

    @property
    def webservers(self) -> list[str]:
        return [node.name for node in self.nodes.values() if node.role == WEBSERVER]

    def wait_alive(self, *names: str) -> None:
        """Wait until these web servers, or else all running ones, accept uploads."""
        wanted = names or list(filter(self.is_running, self.webservers))
        self.wait_servers(
            lambda known: all(name in known and accepts_uploads(known[name]) for name in wanted),
            f"{', '.join(wanted)} alive",
        )
        if self.keys and wanted and not self._has_opened_root:
            self._has_opened_root = True
            self.open_root()

    def peaks(self) -> dict[str, int]:
        """Return the peak resident memory of each running node, in bytes."""
        return {name: peak_bytes(node.pid) for name, node in self.nodes.items() if node.is_running()}

    def hold_disk(self, name: str) -> StalledDisk:
        """Return a context in which the node's next commit waits, as if in a slow fsync."""
        return StalledDisk(self.data(name))

    def identity(self, name: str) -> Identity:
        """Read a web server's identity from its disk."""
        path = str(self.data(name) / "store.mdb")
        with lmdb.open(path, subdir=False, map_size=MAP_BYTES, max_dbs=8, readonly=True) as environment:
            meta = environment.open_db(b"meta", create=False)
            with environment.begin(db=meta) as transaction:
                return decode_identity(transaction.get(b"identity"))

    def copy_data(self, name: str, to: str) -> None:
        """Copy the directory of a node that is stopped, paused or idle."""
        left_out = shutil.ignore_patterns("*-lock", "LOCK", "node.json", "socket")
        shutil.copytree(self.data(name), self.directory / to, ignore=left_out)
