"""The links to a site's previews on the cluster's preview domain."""

import time
from urllib.parse import urlsplit

from dws.protocol.addresses import origin_of
from dws.protocol.messages import ClusterStatus
from dws.protocol.releases import SiteState
from dws.sdk.all_calls import AllCalls
from dws.sdk.certificate_calls import read_preview_budget
from dws.tenancy.certificates import certificate_for
from dws.tenancy.preview_budget import HOSTS_MAX, NAMES_PER_WEEK
from dws.tenancy.preview_hosts import host_of_preview


async def preview_links(client: AllCalls, site: str, state: SiteState) -> tuple[dict[int, str], list[str]]:
    """Return the URLs of a site's previews by release number, and the reasons why some have none."""
    if not any(domain.is_for_previews for domain in await client.domains()):
        return {}, []
    config = await client.internal.config()
    budget, _ = await read_preview_budget(client)
    gateway_url = running_gateway_url(await client.status()) or "https://"
    urls, reasons = {}, set()
    for release in (it for it in state.kept if not it.shown_at):
        if (preview := host_of_preview(config, site, release)) is None:
            reasons.add(
                f"previews of {site}/ have no host names, because the folder's name does not fit into one;"
                " give the folder a domain, or use a short name of lower-case letters and digits"
            )
        elif certificate_for(config.certificates, preview.host) or budget.admitting(
            preview.host, time.time()
        ):
            urls[release.number] = at_gateway(f"//{preview.host}{preview.link_path(release)}", gateway_url)
        else:
            reasons.add(
                "new previews use the site's own host name, because too many previews have got certificates"
                f" (limits: {NAMES_PER_WEEK} a week, {HOSTS_MAX} in all); an administrator can attach a"
                " wildcard certificate for the preview domain with `dws cert attach`"
            )
    return urls, sorted(reasons)


def at_gateway(url: str, gateway_url: str) -> str:
    """Return a preview's URL with the scheme and port of a gateway's URL, unless either URL is empty."""
    if not (url and gateway_url):
        return url
    link, gateway = urlsplit(url), urlsplit(gateway_url)
    port = f":{gateway.port}" if gateway.port else ""
    return origin_of(gateway.scheme, f"{link.hostname}{port}") + f"{link.path}?{link.query}"


def running_gateway_url(status: ClusterStatus) -> str:
    """Return the URL of a running gateway, preferably with HTTPS, or "" if there is none."""
    urls = [it.services.get("gateway") for it in status.front_ends if not it.is_down]
    return max(filter(None, urls), key=lambda url: url.startswith("https:"), default="")
