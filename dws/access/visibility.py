"""Who can read a page without a credential, on which host names, and whether a release has replaced it.

After a release has replaced a site's ordinary pages, visitors still get those that were public at that
moment, and have not changed since.
"""

from collections.abc import Mapping
from enum import Enum
from math import inf

from msgspec import UNSET

from dws.access.path_patterns import matches_wildcards
from dws.access.public_access import PublicAccess
from dws.protocol.names import is_below
from dws.protocol.releases import Release, SiteState
from dws.tenancy.config import DEFAULTS, ClusterConfig, top_folder
from dws.tenancy.previews import parse_preview_host
from dws.tenancy.records import PATTERN_MARK, ROOT, Bucket, Domain


class Visibility(Enum):
    """The visibility of a page or folder. If it `is_open`, reading it over HTTP takes no credential."""

    CLOSED = "The balancer's `private` setting covers it, whatever its bucket and its domains say.", False
    PRIVATE = "Its bucket is private, or has no visibility of its own while `/` is private.", False
    PUBLISHED = "It is private, but is requested on a domain that serves it.", True
    INHERITED = "It has no visibility of its own, and `/` is public or the cluster has no keys.", True
    PUBLIC = "Its bucket was made public, or a bucket policy opens it.", True

    def __init__(self, description: str, is_open: bool) -> None:
        self.description, self.is_open = description, is_open


def visibility(config: ClusterConfig, name: str, host: str = "") -> Visibility:
    """Return the visibility of a page or folder on a domain, or by default at a gateway's own address."""
    if (config.private or config.withheld) and is_closed(config, name):
        return Visibility.CLOSED
    found = stored_visibility(config.buckets, name)
    domain = config.domain_of(host) if host and not found.is_open else None
    if domain and domain.is_for_previews and (preview := parse_preview_host(config, host)):
        domain = preview.domain
    return Visibility.PUBLISHED if domain and _serves(domain, config.buckets, name) else found


def is_closed(config: ClusterConfig, name: str) -> bool:
    """Return True if a name's visibility is CLOSED. Unlike `visibility`, this ignores bucket policies."""
    return any(is_below(name, prefix) for prefix in config.private) or bool(config.withheld_by(name))


def stored_visibility(buckets: Mapping[str, Bucket], name: str) -> Visibility:
    """Return the visibility that follows from the bucket settings alone."""
    folder, _, key = name[1:].partition("/")
    own = buckets.get(folder, DEFAULTS)
    if own.public or key.startswith(own.public_prefixes):
        return Visibility.PUBLIC
    for pattern in own.public_patterns:
        # An open folder means that all its pages are open, but `a/` names only a folder marker.
        if matches_wildcards(pattern, key) and not pattern.endswith("/"):
            return Visibility.PUBLIC
    is_private = own.public is False or buckets.get(ROOT, DEFAULTS).public is False
    return Visibility.PRIVATE if is_private else Visibility.INHERITED


def is_public_marker(config: ClusterConfig, name: str) -> bool:
    """Return True if a pattern opens an S3 object whose key ends with a slash."""
    folder, _, key = name[1:].partition("/")
    patterns = config.buckets.get(folder, DEFAULTS).public_patterns if key.endswith("/") else ()
    is_granted = any(matches_wildcards(it, key) for it in patterns)
    return is_granted and not is_closed(config, name)


def opened_examples(config: ClusterConfig, folder: str) -> dict[str, str]:
    """Map each prefix and pattern of a bucket's policy that opens names in a folder to one such name.

    The names keep their `*`. They stand in for files whose names are not known, such as those of a release.
    """
    bucket, examples = top_folder(folder), {}
    for resource in PublicAccess.of_policy(config.buckets.get(bucket, DEFAULTS)).resources:
        start, star, rest = f"/{bucket}/{resource}".partition("*")
        if start.startswith(folder) or (star and folder.startswith(start)):
            examples[resource] = max(start, folder, key=len) + star + rest
    return {resource: name for resource, name in examples.items() if visibility(config, name).is_open}


def patterns_in(config: ClusterConfig, folder: str) -> list[str]:
    """Return those of a bucket's `public_patterns` that can open a page in a folder."""
    patterns = config.buckets.get(top_folder(folder), DEFAULTS).public_patterns
    return [it for it in opened_examples(config, folder) if it in patterns]


def is_listable(config: ClusterConfig, name: str) -> bool:
    """Return True if a bucket's policy or ACL lets anyone list the pages that start with `name` over S3."""
    folder, _, key = name[1:].partition("/")
    is_granted = key.startswith(config.buckets.get(folder, DEFAULTS).listable_prefixes)
    return is_granted and not is_closed(config, name)


def published_at(config: ClusterConfig, folder: str) -> list[str]:
    """Return the domains on which anyone can read at least a part of a folder. `/` means top-level files."""
    hosts = []
    for domain in config.domains_near(folder):
        outer, inner = sorted((folder, domain.prefix))
        if inner.startswith(outer) and visibility(config, inner, domain.host).is_open:
            hosts.append(domain.host)
    return sorted(hosts)


def _serves(domain: Domain, buckets: Mapping[str, Bucket], name: str) -> bool:
    if domain.prefix == ROOT:
        # A domain for `/` must not publish the buckets of customers, unless it did so before the upgrade.
        bucket = buckets.get(top_folder(name), DEFAULTS)
        was_served = max(domain.created_at, bucket.created_at) < buckets.get(ROOT, DEFAULTS).closed_at
        return bucket.public is None and (was_served or not bucket.is_managed)
    return bool(domain.prefix) and is_below(name, domain.prefix)


def is_published(config: ClusterConfig, site: str) -> bool:
    """Return True if a domain serves exactly this prefix, and the `private` setting does not close it."""
    host = config.host_serving(site)
    return bool(host) and visibility(config, site, host).is_open


def is_public(config: ClusterConfig, name: str, added_before: float = inf) -> bool:
    """Return True if anyone can read a page at a gateway, or on a domain that was added before a time."""
    return visibility(config, name).is_open or any(
        it.created_at < added_before and visibility(config, name, it.host).is_open
        for it in config.domains_near(name)
    )


def public_prefixes(config: ClusterConfig, site: str) -> tuple[str, ...]:
    """Return the name prefixes of the parts of a site that anyone can read, for `is_among`.

    As in a bucket's record, an entry that starts with PATTERN_MARK is a pattern.
    """
    folder = f"{site}/"
    if is_public(config, folder):
        return (folder,)
    domains = config.domains_by_folder.get(top_folder(site), ()) if site else config.domains.values()
    prefixes = {domain.prefix for domain in domains}
    patterns: list[str] = []
    for name in [top_folder(site)] if site else sorted(config.buckets):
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
