"""The client methods that list sites, which are the prefixes with a domain or releases, and their traffic.

The balancer has no index of sites with releases, so they are found by listing page names. That search has a
limit. Beyond it, only the likely places are checked: top-level folders, domains and sites with traffic.
"""

import time
from collections import Counter
from collections.abc import Iterable
from typing import Final

from msgspec import Struct

from dws.errors import DwsError, IntegrityError, Refused
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import DEAD, SUSPECT, Listing, NodeStats, NodeStatsAre, Traffic
from dws.protocol.names import (
    OBJECTS,
    RELEASES,
    RELEASES_FOLDER,
    checked_site,
    folders_above,
    is_in_releases,
    name_error,
    site_of,
)
from dws.protocol.releases import Release, SiteState, read_state, state_name
from dws.protocol.traffic import DAY_S, DAYS, INTERVAL_S, INTERVALS, TrafficInterval, by_period, traffic_query
from dws.routing.proxies import all_proxies, with_rule_headers
from dws.sdk.calls import ClientCalls
from dws.sdk.paging import pages_of
from dws.tenancy.config import ClusterConfig, top_folder
from dws.tenancy.proxy_health import ProxyInfo, proxy_infos
from dws.tenancy.records import Domain
from dws.tenancy.records.proxies import DOMAIN_SCOPES
from dws.tenancy.redirects import redirects_of

#: The most listing requests in one search.
_LISTINGS_MAX: Final = 20


class SiteInfo(Struct, frozen=True):
    """A prefix that has a domain or releases.

    Attributes:
        prefix: The site's name, with a trailing slash.
        domains: The host names that serve it, in ASCII.
        release: The number of its active release, or None.
        size_bytes: The size of the active release's files, or else of the pages below the prefix. None if
            that is unknown.
        requests: The HTTP requests for its pages in the last 31 days, with their `sent_bytes`.
        redirects: The host names that redirect to its domains, directly or through others.
    """

    prefix: str
    domains: list[str]
    release: int | None
    size_bytes: int | None
    requests: int
    sent_bytes: int
    redirects: list[str] = []


class SiteListing(Struct, frozen=True):
    """The sites, sorted by prefix.

    Attributes:
        warnings: A sentence for each reason why something may be missing.
        proxies: The proxies on these sites' domains. The listing of `/` has all proxies.
    """

    sites: list[SiteInfo]
    warnings: list[str]
    proxies: list[ProxyInfo] = []


class TrafficReport(Struct, frozen=True):
    """A site's traffic over time, oldest first. The last period of each list has not ended yet.

    Attributes:
        days: The last 31 days in UTC.
        intervals: The last 24 hours in steps of five minutes.
        warnings: A sentence for each web server whose counts are missing.
    """

    days: list[TrafficInterval]
    intervals: list[TrafficInterval]
    warnings: list[str]


class SiteCalls(ClientCalls):
    async def sites(self, prefix: str = "/") -> SiteListing:
        """Return the sites at or below `prefix`, with their domains, active releases, sizes and traffic."""
        prefix = f"{checked_site(prefix)}/"
        return await self._sites_in(prefix, await self.internal.config())

    async def _sites_in(self, prefix: str, config: ClusterConfig) -> SiteListing:
        warnings: list[str] = []
        hosts: dict[str, list[str]] = {}
        redirects: dict[str, list[str]] = {}
        for redirect in redirects_of(config):
            redirects.setdefault(redirect.serving.prefix, []).append(redirect.domain.host)
        for domain in config.in_use(Domain):
            if domain.prefix.startswith(prefix):
                hosts.setdefault(domain.prefix, []).append(domain.host)
        requests: Counter[str] = Counter()
        sent_bytes: Counter[str] = Counter()
        for site, count, sent in (await self._traffic(config, prefix, warnings)).totals:
            requests[site] += count
            sent_bytes[site] += sent

        # With this delimiter, all releases of a site are one entry.
        pages = await self._bounded_listing(prefix, RELEASES_FOLDER[1:])
        candidates = [f"{site_of(folder)}/" for folder in pages.folders if is_in_releases(folder)]
        candidates += (folder for site in hosts for folder in folders_above(site))
        if pages.more:
            warnings.append(
                f"{prefix} has more than {_LISTINGS_MAX * LIST_MAX_ENTRIES:,} files, so some sizes and deeply"
                " nested sites without a domain or traffic may be missing; give a longer prefix to see them"
            )
            candidates += [prefix, *requests, *(await self._bounded_listing(prefix, "/")).folders]
        states = await self._states(candidates, warnings)

        sizes = await self._page_sizes(pages, [*hosts, *states], hosts)
        sites = []
        for site in sorted(each for each in {*hosts, *states} if each.startswith(prefix)):
            active = _active(states.get(site))
            size_bytes = _served_bytes(site, states, sizes.get(site))
            sites.append(
                SiteInfo(
                    site, hosts.get(site, []), active.number if active else None, size_bytes, requests[site],
                    sent_bytes[site], redirects.get(site, []),
                )
            )  # fmt: skip
        return SiteListing(sites, warnings, await self._proxy_infos(config, prefix))

    async def _proxy_infos(self, config: ClusterConfig, prefix: str) -> list[ProxyInfo]:
        """Return the proxies whose domain's folder is at or below `prefix`. No folder counts as `/`."""
        proxies = [
            with_rule_headers(config, it)
            for it in all_proxies(config)
            if (config.domains[it.host].prefix or "/").startswith(prefix)
        ]
        if not proxies:
            return []
        totals = (await self._traffic(config, DOMAIN_SCOPES, [])).totals
        return proxy_infos(proxies, await self.status(), totals)

    async def site_traffic(self, site: str) -> TrafficReport:
        """Return the requests for a site and the bytes sent, by day and in intervals of five minutes."""
        warnings: list[str] = []
        prefix, config = f"{checked_site(site)}/", await self.internal.config()
        rows = (await self._traffic(config, prefix, warnings)).rows
        now = time.time()
        return TrafficReport(
            by_period(rows, now, DAY_S, DAYS), by_period(rows, now, INTERVAL_S, INTERVALS), warnings
        )

    async def _traffic(self, config: ClusterConfig, prefix: str, warnings: list[str]) -> Traffic:
        """Return the concatenated shares of the web servers in the traffic at or below `prefix`."""
        query = traffic_query(prefix, {name: it.grants_since for name, it in config.buckets.items()})
        traffic = Traffic([], [])
        servers = (await self.status()).servers
        await self.internal.learn_servers()
        for server in servers:
            missing = f"the traffic that {server.name} counted is missing"
            if server.state in (DEAD, SUSPECT):
                warnings.append(f"{missing}: the server is {server.state}")
                continue
            try:
                stats: NodeStatsAre = await self.internal.call(NodeStats(0, query), server.number)
            except DwsError as error:
                warnings.append(f"{missing}: {error}")
                continue
            if stats.traffic is None:
                warnings.append(missing)
                continue
            traffic.totals += stats.traffic.totals
            traffic.rows += stats.traffic.rows
        return traffic

    async def _bounded_listing(self, prefix: str, delimiter: str) -> Listing:
        """Return the start of a listing, up to the search's limit, without internal pages."""
        found, pager = Listing([], True), pages_of(self, prefix, OBJECTS | RELEASES, delimiter=delimiter)
        for _ in range(_LISTINGS_MAX):
            part = await pager.next()
            found.records += part.records
            found.folders += part.folders
            found.more = part.more
            if not part.more:
                break
        return found

    async def _states(self, candidates: Iterable[str], warnings: list[str]) -> dict[str, SiteState | None]:
        """Return the release lists of those prefixes that have one. None stands for an unreadable list."""
        names = [name for name in {state_name(each[:-1]) for each in candidates} if not name_error(name)]
        stats = list(filter(None, await self.stat(sorted(names))))
        contents = await self.get_many([stat.record.name for stat in stats if stat.holders])
        states: dict[str, SiteState | None] = {}
        for name in (stat.record.name for stat in stats):
            site = f"{site_of(name)}/"
            states[site] = None
            if name not in contents:
                warnings.append(f"{site}: no live web server has the site's release list")
                continue
            try:
                states[site] = read_state(contents[name])
            except (IntegrityError, Refused) as error:
                warnings.append(f"{site}: {error}")
        return states

    async def _page_sizes(self, pages: Listing, sites: list[str], domains: Iterable[str]) -> dict[str, int]:
        """Return the total size of the pages below each site, as far as it is known without more listings."""
        last = pages.last
        sizes = {site: 0 for site in sites if not pages.more or (site < last and not last.startswith(site))}
        for record in pages.records:
            for folder in filter(sizes.__contains__, folders_above(record.name)):
                sizes[folder] += record.size
        # The balancer keeps the total of each top-level folder.
        folders = [top_folder(site) for site in domains if site not in sizes and site.count("/") == 2]
        usage = await self.internal.usage_of(folders)
        return sizes | {f"/{folder}/": used.size_bytes for folder, used in zip(folders, usage, strict=True)}


async def sites_in(client: SiteCalls, prefix: str, config: ClusterConfig) -> SiteListing:
    """Return the same as `sites`, for a caller that has the configuration already."""
    return await client._sites_in(f"{checked_site(prefix)}/", config)


def _active(state: SiteState | None) -> Release | None:
    return state.current if state else None


def _served_bytes(site: str, states: dict[str, SiteState | None], pages_bytes: int | None) -> int | None:
    """Return the size of what a site's visitors get, or None if it is a part of another site's release."""
    for folder in filter(states.__contains__, folders_above(site)):
        if states[folder] is None:
            return None
        if (release := _active(states[folder])) and release.manifest:
            return release.size_bytes if folder == site else None
    return pages_bytes
