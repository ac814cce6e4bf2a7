"""The `dws doctor` checks for the stored files and the reserved prefixes of apps."""

import time
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import Final

from dws.access.basic_auth import names_above
from dws.access.exposure import Guards
from dws.access.visibility import visibility
from dws.doctor.rules import app_buckets
from dws.doctor.rules.findings import Finding
from dws.doctor.rules.tenancy import reservation_findings
from dws.protocol.messages import DEAD, ClusterStatus, is_upstream
from dws.protocol.names import RESERVATIONS_PREFIX, is_below, reserved_app_prefix
from dws.protocol.namespace import FILES
from dws.sdk.client import Client
from dws.tenancy.config import ClusterConfig
from dws.tenancy.records import ROOT

#: Maximum number of app prefixes whose files are checked. Each check costs a few requests.
_PREFIXES_MAX: Final = 100
#: The size of each sample of an app's files, and the number of subfolders that get a sample of their own.
_SAMPLE_NAMES: Final = 10
_FOLDERS_MAX: Final = 5


def check_reservations(client: Client, status: ClusterStatus) -> Iterator[Finding]:
    """Yield a notice for each URL prefix that is reserved for an app that the balancer does not list."""
    if reservations := list(client.list(RESERVATIONS_PREFIX)):
        yield from reservation_findings(status, reservations, {it.prefix for it in client.domains()})


def hidden_pages(client: Client, status: ClusterStatus, sites: Mapping[str, str]) -> dict[str, str]:
    """Return, for each app's URL prefix, one stored page that visitors cannot reach because of the app.

    An app hides no pages of a site whose root is at or below its prefix. `sites` is the local setting.
    """
    prefixes = sorted({app.prefix for app in status.apps if app.state != DEAD} - {ROOT})[:_PREFIXES_MAX]
    pages = {prefix: page.name for prefix in prefixes for page in client.listing(prefix, limit=1).records}
    roots = [*(f"{it}/" for it in sites.values()), *(it.prefix for it in client.domains())] if pages else []
    return {
        prefix: page
        for prefix, page in pages.items()
        if not any(root.startswith(prefix) and page.startswith(root) for root in roots)
    }


def check_app_buckets(client: Client, status: ClusterStatus, config: ClusterConfig) -> Iterator[Finding]:
    """Yield a finding for each domain that publishes the private files of the app at its root."""
    prefixes = {reserved_app_prefix(it.name) for it in client.list(RESERVATIONS_PREFIX)}
    prefixes |= {app.prefix for app in status.apps}
    writers = app_buckets.writable_folders(config, time.time())
    # Beside `dws serve proxy`, a domain serves no private file.
    roots = prefixes - {ROOT, *(it.prefix for it in status.apps if is_upstream(it.app))}
    domains = (it for it in config.domains.values() if it.prefix in roots)
    for domain in islice((it for it in domains if not visibility(config, it.prefix).is_open), _PREFIXES_MAX):
        files = app_buckets.published_files(config, domain, prefixes, _sample(client, domain.prefix, writers))
        yield from app_buckets.app_bucket_findings(domain, _unguarded(client, files), writers)


def _sample(client: Client, root: str, writable: Iterable[str]) -> list[str]:
    """Return a folder's first files, those after its static files, and those where access keys write."""
    written = sorted(it for it in writable if is_below(it, root))[:_FOLDERS_MAX]
    # In byte order, "0" follows the slash.
    starts = [(root, ""), (root, f"{root}{app_buckets.STATIC_FOLDER[:-1]}0"), *((it, "") for it in written)]
    listings = (client.listing(it, after=after, limit=_SAMPLE_NAMES, kinds=FILES) for it, after in starts)
    home = [page.record.name for page in client.stat([root + app_buckets.HOME_PAGE]) if page]
    return sorted({*home, *(record.name for listing in listings for record in listing.records)})


def _unguarded(client: Client, files: list[str]) -> list[str]:
    """Leave out the files that a deployed release hides, or that have a password in a rule file."""
    names = {guard for name in files for guard in names_above(name)}
    guards = Guards(client.get_many([page.record.name for page in client.stat(names) if page]))
    return [name for name in files if not (guards.hiding_state(name) or guards.rule_for(name))]
