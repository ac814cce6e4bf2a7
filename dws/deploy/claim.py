"""A deploy's claim on the files that it has uploaded, and that no release has yet.

The claim is an empty page that the running deploy renews. Each new file gets the claim's modification time,
by which the balancer recognizes it. See dws/balancer/history/deploy_claims.py for what the balancer does.
"""

import time
from typing import Final

from blake3 import blake3

from dws.protocol.messages import ABSENT
from dws.protocol.releases import claim_name
from dws.sdk.all_calls import AllCalls
from dws.tenancy.config import ClusterConfig, quota_of
from dws.tenancy.history import folder_of
from dws.tenancy.records import ROOT, bucket_page

#: How long the files of an interrupted deploy wait for the next attempt, without and with a quota.
#: Both outlast an outage of 45 s, during which a running deploy cannot renew its claim.
KEEP_S: Final = 3_600.0
KEEP_WITH_QUOTA_S: Final = 55.0


class DeployClaim:
    """The claim of one site. A `secret` identifies a deploy."""

    def __init__(self, client: AllCalls, site: str) -> None:
        self._client = client
        self._name = claim_name(site)

    async def renew(self, secret: str, *, may_begin: bool) -> None:
        """Extend the claim, which may be that of an interrupted deploy."""
        name, held = self._name, await self._client.internal.record(self._name)
        if held or may_begin:
            await self._client.put(
                {name: b""}, conditions={name: held.version if held else ABSENT}, keep_s=await self._keep_s(),
                modified={name: held.modified if held else time.time()},
                extras={name: held.extra if held else _extra(secret)},
            )  # fmt: skip

    async def is_inherited(self, secret: str) -> bool:
        """Return True if another deploy began the claim, and so may have left files."""
        held = await self._client.internal.record(self._name)
        return held is not None and held.extra != _extra(secret)

    async def end(self) -> None:
        """Remove the claim, and keep its files."""
        if await self._client.internal.record(self._name):
            await self._client.remove([self._name])

    async def _keep_s(self) -> float:
        folder = folder_of(self._name)
        pages = await self._client.stat([bucket_page(folder), bucket_page(ROOT)])
        buckets = ClusterConfig(page.record for page in pages if page).buckets
        return KEEP_WITH_QUOTA_S if quota_of(buckets, folder) else KEEP_S


def _extra(secret: str) -> dict[str, str]:
    return {"deploy": blake3(secret.encode()).hexdigest(16)}
