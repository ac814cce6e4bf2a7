"""Which of a site's ordinary pages visitors may still get after a deployed release has replaced them.

They are the pages that were public at that moment, and have not changed since.
"""

from math import inf

from msgspec import UNSET

from dws.access.path_patterns import matches_wildcards
from dws.access.visibility import patterns_in, visibility
from dws.protocol.releases import Release, SiteState
from dws.tenancy.config import DEFAULTS, ClusterConfig, top_folder
from dws.tenancy.records import PATTERN_MARK


def is_public(config: ClusterConfig, name: str, added_before: float = inf) -> bool:
    """Return True if anyone can read a page at a gateway, or on a domain that was added before a time."""
    domains = (it for top in (top_folder(name), "") for it in config.domains_by_folder.get(top, ()))
    return visibility(config, name).is_open or any(
        it.created_at < added_before and visibility(config, name, it.host).is_open for it in domains
    )


def public_prefixes(config: ClusterConfig, site: str) -> tuple[str, ...]:
    """Return the name prefixes of the parts of a site that anyone can read, for `is_among`.

    As in a bucket's record, an entry that starts with PATTERN_MARK is a pattern.
    """
    folder = f"{site}/"
    if is_public(config, folder):
        return (folder,)
    prefixes = {domain.prefix for domain in config.domains.values()}
    patterns: list[str] = []
    for name in [top_folder(site)] if site else config.buckets:
        prefixes |= {f"/{name}/{key}" for key in ("", *config.buckets.get(name, DEFAULTS).public_prefixes)}
        patterns += (
            f"{PATTERN_MARK}/{name}/{it}" for it in patterns_in(config, folder if site else f"/{name}/")
        )
    return (*sorted(it for it in prefixes if it.startswith(folder) and is_public(config, it)), *patterns)


def is_among(prefixes: tuple[str, ...], name: str) -> bool:
    """Return True if a result of `public_prefixes` covers a page."""
    patterns = (it[1:] for it in prefixes if it.startswith(PATTERN_MARK))
    return name.startswith(prefixes) or any(matches_wildcards(it, name) for it in patterns)


def was_public(config: ClusterConfig, state: SiteState, release: Release, name: str) -> bool:
    """Return True if a page name was public when `release`, which has the ordinary pages, was replaced."""
    if state.public_prefixes is UNSET:
        return is_public(config, name, release.made_at)
    return is_among(state.public_prefixes, name)


def was_served(config: ClusterConfig, state: SiteState, release: Release, name: str, version: int) -> bool:
    """Return True if visitors could get this version of an ordinary page before `release` was replaced."""
    return version <= state.replaced_version and was_public(config, state, release, name)
