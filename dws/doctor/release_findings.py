"""The `dws doctor` check for deployed sites whose releases lack files, or have rules that are not applied."""

import time
from collections.abc import Iterator
from typing import Final

from dws.backup.missing_blobs import check_site
from dws.deploy.blobs import ReleaseBlobs
from dws.deploy.deploy import ClientLink, take
from dws.deploy.site import search_sites
from dws.deploy.store import Look
from dws.doctor.rules.findings import Finding, notice, problem
from dws.doctor.site_checks import check_unapplied
from dws.errors import DwsError, TimedOut
from dws.protocol.urls import NETLIFY_TOML
from dws.sdk.client import Client, calls_of
from dws.sdk.transport.thread_runner import complete

#: Time limit for the whole check. Sites that are not reached by then are skipped, with a notice.
_CHECK_MAX_S: Final = 30.0
_REPAIR: Final = (
    "restore the site from a backup, or deploy it again; `dws deploy --keep 1 --grace 0` also drops"
    " older releases that are incomplete"
)


def check_releases(client: Client) -> Iterator[Finding]:
    """Yield a `dws doctor` finding for each deployed site that lacks files or could not be checked."""
    deadline = time.monotonic() + _CHECK_MAX_S
    try:
        for sites, position in search_sites(client):
            for site in sites:
                _check_time(deadline, f"{site}/")
                yield from _check(client, site)
            if position:
                _check_time(deadline, position)
    except DwsError as error:
        yield _unchecked("cluster", str(error))


def _check_time(deadline: float, position: str) -> None:
    if time.monotonic() > deadline:
        raise TimedOut(f"the check stopped at {position} after {_CHECK_MAX_S:.0f} s")


def _check(client: Client, site: str) -> Iterator[Finding]:
    try:
        if found := check_site(client, site):
            yield problem("site-incomplete", f"{site}/", f"the site is incomplete: {found.reason}", _REPAIR)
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
