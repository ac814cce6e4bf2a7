"""The check that the end of a site's releases does not publish the files of a private bucket."""

from collections.abc import Mapping

from dws.access.exposure import may_protect
from dws.access.visibility import Visibility, published_at, visibility
from dws.errors import Refused
from dws.protocol.names import CONFIG_PREFIX
from dws.protocol.namespace import FILES
from dws.protocol.releases import SiteState, state_name
from dws.sdk.calls import ClientCalls
from dws.sdk.paging import pages_of
from dws.tenancy.config import ClusterConfig


async def check_unpublished(
    client: ClientCalls, site: str, planned: Mapping[str, int], *, domains_since: float = 0.0,
    state: SiteState | None = None,
) -> None:  # fmt: skip
    """Raise Refused if a domain would serve a private file of the folder `site`, once no release hides it.

    Args:
        planned: The versions that pages get in the same change. 0 stands for a removal.
        domains_since: Only domains that were added after this Unix time count.
        state: The site's releases. The files that were public before its first deploy do not count.
    """
    config = ClusterConfig([record async for record in pages_of(client, CONFIG_PREFIX).records()])
    hosts = [it for it in published_at(config, site) if config.domains[it].created_at >= domains_since]
    if not hosts:
        return

    def check(name: str, version: int) -> None:
        if not version or not may_protect(state_name(site[:-1]), name):
            return
        if state and version <= state.replaced_version and name.startswith(state.public_prefixes or ()):
            return
        for host in hosts:
            if visibility(config, name, host) is Visibility.PUBLISHED:
                raise Refused(
                    f"without the releases of {site}, {host} would serve the private file {name};"
                    f" run `dws domain rm {host}` first, or pass --allow-public"
                )

    for name, version in planned.items():
        check(name, version)
    async for record in pages_of(client, site, FILES).records():
        check(record.name, planned.get(record.name, record.version))
