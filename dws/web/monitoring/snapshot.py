"""The statistics behind /_dws/status and /_dws/metrics, which are public and so omit private buckets."""

import logging
from collections.abc import Awaitable, Callable

from msgspec import Struct

from dws.access.visibility import is_published, visibility
from dws.doctor.rules.backup_health import BackupHealth
from dws.errors import DwsError
from dws.protocol.limits import LOCATE_MAX_NAMES
from dws.protocol.messages import ClusterStatus, NodeStatsAre, Usage, UsageIs
from dws.tenancy.certificates import CertificateInfo
from dws.tenancy.config import ClusterConfig, quota_of, top_folder

_log = logging.getLogger("dws.http.monitoring")


class BucketSize(Struct, frozen=True):
    """The bytes that count towards a bucket's quota, and that quota, which is 0 if there is none.

    The size includes `kept_bytes`, the size of the replaced and removed versions.
    """

    name: str
    size_bytes: int
    quota_bytes: int
    kept_versions: int = 0
    kept_bytes: int = 0


class StatsSnapshot(Struct):
    """The cluster status and node statistics from one round of queries."""

    at: float
    status: ClusterStatus
    stats: list[NodeStatsAre]
    buckets: list[BucketSize]
    certificates: list[CertificateInfo]
    backups: BackupHealth | None = None


async def query_bucket_sizes(
    ask_balancer: Callable[[Usage], Awaitable[object]], config: ClusterConfig
) -> list[BucketSize]:
    """Return the sizes of the buckets that are public or have a domain.

    The list is empty if the balancer reports no sizes, as while it waits for a newer catalog. Its status must
    still be shown then.
    """
    published = {top_folder(it.prefix) for it in config.domains.values() if is_published(config, it.prefix)}
    names = sorted(it for it in config.buckets if it in published or visibility(config, f"/{it}/").is_open)
    sizes = []
    for start in range(0, len(names), LOCATE_MAX_NAMES):
        some = names[start : start + LOCATE_MAX_NAMES]
        try:
            reply = await ask_balancer(Usage(some))
        except DwsError as error:
            reply = error
        if not isinstance(reply, UsageIs):
            _log.debug("the metrics lack the sizes of buckets: %s", reply)
            return []
        sizes += [
            BucketSize(
                name, used.charged_bytes, quota_of(config.buckets, name),
                used.kept_versions, used.kept_bytes,
            )
            for name, used in zip(some, reply.folders, strict=True)
        ]  # fmt: skip
    return sizes
