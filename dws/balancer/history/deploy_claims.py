"""Frees the files of deploys that made no release. dws/deploy/store.py describes a deploy's claim.

Such files get no history, and are removed when their claim expires. A release is published after its files
are stored, so a file that is older than any version of the site's state is never affected. A stolen key
therefore cannot use a claim to destroy what an undo needs.
"""

from collections.abc import Callable, Iterable
from itertools import groupby

from dws.catalog.catalog import Catalog
from dws.catalog.version_listing import revisions_of
from dws.protocol.names import FENCE, site_of
from dws.protocol.releases import blob_name, claim_name, is_blob, state_name
from dws.protocol.temporary_pages import EXPIRED


def unreleased_files(catalog: Catalog, names: Iterable[str]) -> list[str]:
    """Return the pages among `names` that a deploy has uploaded, and that were never part of a release."""
    found = []
    for site, blobs in groupby(sorted(filter(is_blob, names)), site_of):
        claim = catalog.current.get(claim_name(site))
        # A rebuilt catalog may have a claim that had ended, and lack the state that ended it.
        if claim is None or claim.expires <= EXPIRED:
            continue
        claimed = {
            name: page.version
            for name in blobs
            if (page := catalog.current.get(name)) and page.modified == claim.modified
        }
        # The site's history can be long, so it is read only for the files of a failed deploy.
        if claimed:
            state_version = max((it.version for it in revisions_of(catalog, state_name(site))), default=0)
            for name, version in claimed.items():
                if version > state_version:
                    found.append(name)
    return found


class ExpiredClaims:
    """Finds the files of expired claims, a few at a time. `is_free` is False for a page being written."""

    def __init__(self, catalog: Catalog, is_free: Callable[[str], bool]) -> None:
        self._catalog = catalog
        self._is_free = is_free
        self._claim = ("", 0)
        """The name and the expiry time of the claim whose site is being searched."""
        self._after = ""

    def with_files(self, expired: list[str], limit: int) -> list[str]:
        """Return up to `limit` pages to remove now. An expired claim stays until its files are gone."""
        claims = [name for name in expired if name == claim_name(site_of(name))]
        if not claims:
            return expired
        others = [name for name in expired if name not in claims][: limit // 2]
        return list(dict.fromkeys(others + self._next_pages(claims[0], limit - len(others))))

    def _next_pages(self, claim: str, limit: int) -> list[str]:
        catalog, site = self._catalog, site_of(claim)
        if (searched := (claim, catalog.expiry_of(claim))) != self._claim:
            self._claim, self._after = searched, ""
        names, _ = catalog.names_from(blob_name(site, b""), self._after, limit - 1)
        files, fence = unreleased_files(catalog, names), site + FENCE
        if not all(map(self._is_free, (fence, state_name(site), *files))):
            return []
        self._after = names[-1] if names else ""
        if names and not files:
            return []
        # Without its fence, a stalled deploy cannot publish a release that needs these files.
        return (files or [claim]) + ([fence] if fence in catalog.current else [])
