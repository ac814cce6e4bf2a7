"""Counts the existing files that a new domain or a public bucket would publish."""

import logging
import time
from collections.abc import Callable
from copy import copy
from typing import Final, NamedTuple

from msgspec import Struct

from dws.access.basic_auth import states_above
from dws.access.password_settings import setting_for
from dws.access.replaced_pages import is_public
from dws.access.visibility import visibility
from dws.deploy.blobs import ReleaseBlobs
from dws.deploy.review import lingering_files
from dws.deploy.versions import SiteVersions
from dws.errors import IntegrityError, NotFound, Refused, Unavailable
from dws.protocol import releases
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import List
from dws.protocol.names import folders_above, site_of
from dws.protocol.namespace import FILES
from dws.sdk.all_calls import AllCalls
from dws.sdk.inputs.file_scan import names_text
from dws.sdk.inputs.name_order import unusual_first
from dws.sdk.paging import Pager
from dws.tenancy.config import ClusterConfig
from dws.tenancy.records import ROOT, Bucket, Domain

_log = logging.getLogger("dws.deploy")

#: The count ends at whichever of these limits it reaches first.
_COUNT_MAX_S: Final = 5.0
_NAMES_MAX: Final = 20_000
#: How many parts of a release's file list are read. Each has about a hundred names.
_PARTS_MAX: Final = 128


class Lingering(NamedTuple):
    """The names of a site's removed files that its grace period keeps available, and its active release."""

    site: str
    shown: int
    names: list[str]


class DomainFiles(Struct, frozen=True):
    """The files that a domain serves without a key or a password setting. Rule files are not considered.

    Attributes:
        private: How many of the `files` nobody could read without a key before.
        is_complete: False if the count reached a limit, so that there may be more.
        lingering: The private ones that only replaced releases have.
        examples: The first private names, for a message.
    """

    prefix: str
    files: int = 0
    private: int = 0
    is_complete: bool = True
    lingering: tuple[Lingering, ...] = ()
    examples: str = ""

    @property
    def needs_consent(self) -> bool:
        return bool(self.private) or not self.is_complete

    @property
    def text(self) -> str:
        """The count for a sentence, such as `214 private files in /invoices/`."""
        if not (self.files or self.is_complete):
            return f"an unknown number of files in {self.prefix}"
        count, kind = (self.private, "private") if self.private else (self.files, "existing")
        start = "" if self.is_complete else "at least "
        removed = [name for it in self.lingering for name in it.names]
        end = f" (including {names_text(removed)}, from replaced releases)" if removed else ""
        return f"{start}{count:,} {kind} file{'' if count == 1 else 's'} in {self.prefix}{end}"


async def files_published_by(client: AllCalls, domain: Domain, *, is_deploying: bool = False) -> DomainFiles:
    """Count the files that a domain from `check_domain` would serve. This takes a few seconds at most.

    Args:
        is_deploying: Leave out what a new release at the domain's prefix replaces. Sites below it remain.
    """
    config = await client.internal.config()
    existing = config.domains.get(domain.host)
    if not (prefix := domain.prefix) or (existing and not existing.is_for_proxies):
        return DomainFiles(prefix)
    after = copy(config)
    after.domains = {domain.host: domain}
    return await _count(client, prefix, config, after, domain.host, is_deploying=is_deploying)


async def files_published_with(client: AllCalls, bucket: str) -> DomainFiles:
    """Count the files that anyone could read if a bucket, or `/`, were made public."""
    config, prefix = await client.internal.config(), bucket if bucket == ROOT else f"/{bucket}/"
    if visibility(config, f"{prefix}-").is_open:
        return DomainFiles(prefix)
    after = copy(config)
    after.buckets = {**config.buckets, bucket: Bucket(bucket, public=True)}
    return await _count(client, prefix, config, after)


async def _count(
    client: AllCalls, prefix: str, before: ClusterConfig, after: ClusterConfig, host: str = "", *,
    is_deploying: bool = False,
) -> DomainFiles:  # fmt: skip
    def is_served(name: str) -> bool:
        return not setting_for(before, name) and visibility(after, name, host).is_open

    def is_opened(name: str) -> bool:
        return name.startswith(prefix) and is_served(name) and not is_public(before, name)

    hidden: set[str] = set()
    names, is_complete = await served_names(client, prefix, is_deploying=is_deploying, hidden=hidden)
    found, has_all = await _lingering(client, prefix, is_opened)
    # A deploy ends the grace period of a site that it gives its first domain.
    lingering = tuple(it for it in found if not (is_deploying and it.site == prefix[:-1]))
    names.update(name for it in lingering for name in it.names)
    # Over S3, a public bucket also serves the stored pages that a release hides on the site.
    over_s3 = set() if host else {it for it in hidden if not visibility(before, it).is_open}
    served = list(filter(is_served, names | over_s3))
    private = unusual_first(it for it in served if it in over_s3 or not is_public(before, it))
    return DomainFiles(
        prefix, len(served), len(private), is_complete and has_all, lingering, names_text(private)
    )


async def _lingering(
    client: AllCalls, prefix: str, is_opened: Callable[[str], bool]
) -> tuple[list[Lingering], bool]:
    """Return the removed files that would become public with a prefix, and False if there may be more."""
    found: list[Lingering] = []
    deadline = time.monotonic() + _COUNT_MAX_S
    pager = client.internal.pager(List(prefix, "", LIST_MAX_ENTRIES, suffix=releases.state_name("")))
    above = await client.stat(states_above(prefix))
    records = [*await pager.next_records(), *(it.record for it in above if it)]
    is_complete = not pager.more
    for site in sorted({site_of(it.name) for it in records if releases.is_state(it.name)}):
        if time.monotonic() >= deadline:
            return found, False
        try:
            state = releases.read_state(await client.get(releases.state_name(site)))
            versions = SiteVersions(client, site, ReleaseBlobs(client, site))
            paths = await lingering_files(versions, state, time.time()) if state.shown else []
        except (IntegrityError, NotFound, Refused, Unavailable) as error:
            _log.warning("cannot compare the releases of %a: %s", f"{site}/", error)
            is_complete = False
            continue
        if private := [site + it for it in paths if is_opened(site + it)]:
            found.append(Lingering(site, state.shown, private))
    return found, is_complete


async def served_names(
    client: AllCalls, prefix: str, *, is_deploying: bool = False, hidden: set[str] | None = None
) -> tuple[set[str], bool]:
    """Return the stored or deployed files that are served below a prefix, and False if there may be more.

    The names that a release covers are added to `hidden`.
    """
    names: set[str] = set()
    deadline = time.monotonic() + _COUNT_MAX_S
    sites = {folder[:-1] for folder in folders_above(prefix)}
    request = List(prefix, "", LIST_MAX_ENTRIES)
    pager = Pager(client.internal.call, request, FILES, lambda folder: sites.add(site_of(folder)))
    while pager.more and len(names) < _NAMES_MAX and time.monotonic() < deadline:
        names.update(record.name for record in await pager.next_records())
    is_complete = not pager.more
    # An outer site comes first, because the release of an inner site hides its files.
    for site in sorted(sites):
        if time.monotonic() >= deadline or len(names) >= 2 * _NAMES_MAX:
            is_complete = False
            break
        if is_deploying and site == prefix[:-1]:
            names.clear()
        else:
            is_complete &= await _apply_release(client, site, names, set() if hidden is None else hidden)
    return {name for name in names if name.startswith(prefix)}, is_complete


async def _apply_release(client: AllCalls, site: str, names: set[str], hidden: set[str]) -> bool:
    """Replace a site's names with those of its active release. Return False if some are unknown."""
    try:
        if parts := await _active_parts(client, site):
            wanted = {releases.blob_name(site, it) for it in parts[:_PARTS_MAX]}
            blobs = await client.get_many(list(wanted))
            covered = {name for name in names if name.startswith(f"{site}/")}
            names -= covered
            hidden |= covered
            names.update(site + path for blob in blobs.values() for path in releases.read_part(blob))
    except (IntegrityError, NotFound, Refused, Unavailable) as error:
        # A damaged site must still be able to get a domain.
        _log.warning("cannot count the files of %a: %s", f"{site}/", error)
        return False
    return len(parts) <= _PARTS_MAX


async def _active_parts(client: AllCalls, site: str) -> tuple[bytes, ...]:
    """Return the digests of the file list of a site's active release, or () if it has none."""
    if not any(await client.stat([releases.state_name(site)])):
        return ()
    release = releases.read_state(await client.get(releases.state_name(site))).current
    if not (release and release.manifest):
        return ()
    return releases.read_manifest(await client.get(releases.blob_name(site, release.manifest))).parts
