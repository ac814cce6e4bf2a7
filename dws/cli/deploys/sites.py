"""The `dws sites` command, which lists every site with its domains, active release, size and traffic."""

import click

from dws.cli import output, windows
from dws.cli.deploys.proxies import proxy_table
from dws.cli.session import Session, client_command
from dws.sdk.site_calls import SiteInfo
from dws.tenancy.proxy_health import ProxyInfo


@click.command(epilog="\b\nExamples:\n  dws sites\n  dws sites /customers --json\n")
@click.argument("prefix", metavar="[PREFIX]", default="/", type=windows.page_prefix)
@client_command
def sites(session: Session, /, prefix: str) -> None:
    """List the sites with their domains, releases, sizes and traffic.

    A site is a prefix that has a domain or releases. With PREFIX, only the sites at or below it are listed.
    The size is that of the active release, or else of the files below the site's prefix. Traffic is the HTTP
    requests for the site's files in the last 31 days. Proxies follow, with their upstreams and health.
    """
    with session.client() as client:
        listing = client.sites(prefix)
    output.warn_of_each(listing.warnings)
    headings = ["site", ">release", ">size", ">requests", ">sent", "domains"]
    empty = "no sites found; create one with `dws deploy` or `dws domain add`"
    documents = [*map(_site_json, listing.sites), *map(_proxy_json, listing.proxies)]
    if session.json or listing.sites or not listing.proxies:
        session.print_list(documents, headings, map(_row, listing.sites), empty)
    if listing.proxies and not session.json:
        output.data("\n" * bool(listing.sites) + proxy_table(listing.proxies))


def _proxy_json(info: ProxyInfo) -> dict[str, object]:
    site = SiteInfo(info.name, [info.proxy.host], None, None, info.requests, info.sent_bytes)
    return _site_json(site) | {"proxy": info.document}


def _site_json(site: SiteInfo) -> dict[str, object]:
    return {
        "site": site.prefix, "domains": site.domains, "release": site.release, "bytes": site.size_bytes,
        "requests": site.requests, "sent_bytes": site.sent_bytes, "redirects": site.redirects,
    }  # fmt: skip


def _row(site: SiteInfo) -> list[str]:
    size = "?" if site.size_bytes is None else output.bytes_text(site.size_bytes)
    traffic = f"{site.requests:,}", output.bytes_text(site.sent_bytes)
    hosts = [*site.domains, *(f"{host} (redirect)" for host in site.redirects)]
    return [site.prefix, str(site.release or "-"), size, *traffic, ", ".join(hosts) or "-"]
