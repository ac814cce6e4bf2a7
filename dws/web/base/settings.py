"""The settings that all processes with a front end share."""

from pathlib import Path

from msgspec import Struct
from msgspec.structs import force_setattr

from dws.runtime.memory_budget import MemoryBudget, own_budget
from dws.runtime.processes import AUTO_CACHE_BYTES, AccessLogSettings
from dws.web.certificates.settings import HttpsSettings
from patterns.address import plain_host


class ProcessSettings(Struct, frozen=True, kw_only=True):
    """The settings of a process's listeners and of its link to the cluster.

    Workers receive the settings as JSON, possibly from a parent of an older version. So a field of this
    class or of a subclass must keep its name, and a new field needs a default.

    Attributes:
        bind: The host to listen on. It is also advertised, unless `advertise` is set.
        data: The directory for node.json and the saved certificates.
        place: The process's topology label. Nearby replicas are preferred.
        cache_bytes: The memory budget of everything that one worker caches. The default is from `memory`.
        max_stale_s: The maximum staleness of the pages served.
    """

    name: str
    balancer: str
    bind: str
    advertise: str
    port: int
    data: Path | None = None
    tls_cert: Path | None = None
    tls_key: Path | None = None
    no_http2: bool = False
    https: HttpsSettings = HttpsSettings()
    keys: Path | None = None
    place: str = ""
    access_log: AccessLogSettings = AccessLogSettings()
    workers: int = 1
    cache_bytes: int = AUTO_CACHE_BYTES
    max_stale_s: float = 0.0

    def __post_init__(self) -> None:
        if self.cache_bytes == AUTO_CACHE_BYTES:
            force_setattr(self, "cache_bytes", self.memory.cache_bytes)

    @property
    def processes(self) -> int:
        """The number of processes that can serve requests: the workers and their bulk workers."""
        return self.workers

    @property
    def memory(self) -> MemoryBudget:
        """One worker's part of the host's memory."""
        return own_budget(self.processes)

    @property
    def host(self) -> str:
        """The host in the URL that the process announces."""
        return plain_host(self.advertise or self.bind)

    @property
    def own_names(self) -> tuple[str, ...]:
        """All host names that these settings give to the process."""
        return (self.host, *self.certificate_hosts)

    @property
    def reserved_hosts(self) -> tuple[str, ...]:
        """The names at which the process serves no domain. `*.NAME` stands for all names below NAME."""
        return ()

    @property
    def certificate_hosts(self) -> tuple[str, ...]:
        """The process's own names, which get certificates as the cluster's domains do."""
        return ()

    @property
    def optional_hosts(self) -> tuple[str, ...]:
        """Further own names, which get certificates only from the cluster's authority or by DNS-01."""
        return ()
