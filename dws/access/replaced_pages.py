"""Which of a site's ordinary pages visitors may still get after a deployed release has replaced them.

They are the pages that were public at that moment, and have not changed since.
"""

from math import inf

from msgspec import UNSET

from dws.access.visibility import visibility
from dws.protocol.releases import Release, SiteState
from dws.tenancy.config import DEFAULTS, ClusterConfig, top_folder


def is_public(config: ClusterConfig, name: str, added_before: float = inf) -> bool:
    """Return True if anyone can read a page at a gateway, or on a domain that was added before a time."""
    domains = (it for top in (top_folder(name), "") for it in config.domains_by_folder.get(top, ()))
    return visibility(config, name).is_open or any(
        it.created_at < added_before and visibility(config, name, it.host).is_open for it in domains
    )


def public_prefixes(config: ClusterConfig, site: str) -> tuple[str, ...]:
    """Return the name prefixes of the parts of a site that anyone can read."""
    folder = f"{site}/"
    if is_public(config, folder):
        return (folder,)
    prefixes = {domain.prefix for domain in config.domains.values()}
    for name in [top_folder(site)] if site else config.buckets:
        prefixes |= {f"/{name}/{key}" for key in ("", *config.buckets.get(name, DEFAULTS).public_prefixes)}
    return tuple(sorted(it for it in prefixes if it.startswith(folder) and is_public(config, it)))


def was_public(config: ClusterConfig, state: SiteState, release: Release, name: str) -> bool:
    """Return True if a page name was public when `release`, which has the ordinary pages, was replaced."""
    if state.public_prefixes is UNSET:
        return is_public(config, name, release.made_at)
    return name.startswith(state.public_prefixes)


def was_served(config: ClusterConfig, state: SiteState, release: Release, name: str, version: int) -> bool:
    """Return True if visitors could get this version of an ordinary page before `release` was replaced."""
    return version <= state.replaced_version and was_public(config, state, release, name)
