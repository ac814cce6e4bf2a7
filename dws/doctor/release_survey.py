"""The `dws doctor` check for deployed sites whose releases lack files, or have rules that are not applied."""

import time
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from dws.deploy.blobs import ReleaseBlobs
from dws.deploy.completeness import check_site
from dws.deploy.deploy import ClientLink, take
from dws.deploy.site import search_sites
from dws.deploy.store import Look
from dws.doctor.rules.findings import Finding, notice
from dws.doctor.rules.sites import check_unapplied, site_incomplete
from dws.errors import DwsError, TimedOut
from dws.protocol.urls import NETLIFY_TOML
from dws.sdk.client import Client, calls_of
from dws.sdk.transport.thread_runner import complete

#: Time limit for the whole check. Sites that are not reached by then are skipped, with a notice.
CHECK_MAX_S: Final = 30.0


def check_releases(
    client: Client, limit_s: float = CHECK_MAX_S, on_search: Callable[[float], None] = lambda waited_s: None
) -> Iterator[Finding]:
    """Yield a `dws doctor` finding for each deployed site that lacks files or could not be checked.

    If the search for sites takes several requests, `on_search` gets the duration of each but the last.
    """
    asked_at = time.monotonic()
    deadline = asked_at + limit_s

    def check_time(position: str) -> None:
        if time.monotonic() > deadline:
            raise TimedOut(f"the check stopped at {position} after {limit_s:.0f} s")

    try:
        for sites, position in search_sites(client):
            if position:
                on_search(time.monotonic() - asked_at)
            for site in sites:
                check_time(f"{site}/")
                yield from _check(client, site)
            if position:
                check_time(position)
            asked_at = time.monotonic()
    except DwsError as error:
        yield _unchecked("cluster", str(error))


def recheck_releases(client: Client, earlier: Sequence[Finding]) -> Iterator[Finding]:
    """Repeat `check_releases` for only the sites that its earlier findings name."""
    deadline = time.monotonic() + CHECK_MAX_S
    by_folder: dict[str, list[Finding]] = {}
    for finding in earlier:
        by_folder.setdefault(finding.where.removesuffix(NETLIFY_TOML), []).append(finding)
    for folder, findings in by_folder.items():
        can_check = folder.endswith("/") and time.monotonic() < deadline
        yield from _check(client, folder[:-1]) if can_check else findings


def _check(client: Client, site: str) -> Iterator[Finding]:
    try:
        if found := check_site(client, site):
            yield site_incomplete(site, found.reason)
        else:
            yield from _check_netlify_toml(client, site)
    except DwsError as error:
        yield _unchecked(f"{site}/", str(error))


def _check_netlify_toml(client: Client, site: str) -> Iterator[Finding]:
    """Report a `netlify.toml` in the active release. A deploy that applies the file does not store it."""
    active = take(ClientLink(client, site), Look()).state.current
    if active and active.manifest:
        data = complete(ReleaseBlobs(calls_of(client), site).rule_file(active.manifest, f"/{NETLIFY_TOML}"))
        reason = f"release {active.number} was made by a version of dws that ignored this file"
        yield from check_unapplied(f"{site}/{NETLIFY_TOML}", data, reason)


def _unchecked(where: str, reason: str) -> Finding:
    text = f"not all releases were checked for missing files: {reason}"
    return notice("releases-unchecked", where, text, "`dws backup` checks every site")
