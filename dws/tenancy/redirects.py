"""Follows redirecting domains to the sites at which their visitors arrive."""

from collections.abc import Collection, Iterable
from functools import lru_cache
from posixpath import normpath
from typing import Final, NamedTuple
from urllib.parse import unquote, urlsplit

from dws.tenancy.config import ClusterConfig, top_folder
from dws.tenancy.records import Domain

#: Browsers give up after this many redirects.
HOPS_MAX: Final = 20


class Redirect(NamedTuple):
    """A domain that leads, after `hops` redirects, to the domain `serving`, which then shows `folder`."""

    domain: Domain
    serving: Domain
    folder: str
    hops: int


@lru_cache(1)
def redirects_of(config: ClusterConfig) -> list[Redirect]:
    """Return the redirects that end in this cluster, the shortest chains first."""
    found = (_followed(config, it) for it in config.domains.values() if it.redirect_to)
    return sorted(filter(None, found), key=lambda it: (it.hops, it.domain.host))


@lru_cache(1)
def redirects_by_folder(config: ClusterConfig) -> dict[str, list[Redirect]]:
    """Return the redirects by the top-level folder to which they lead. That of `/` is ""."""
    found: dict[str, list[Redirect]] = {}
    for redirect in redirects_of(config):
        found.setdefault(top_folder(redirect.folder), []).append(redirect)
    return found


def redirecting_to(redirects: Iterable[Redirect], folder: str, hosts: Collection[str]) -> list[Domain]:
    """Return the domains that lead to at least a part of a folder on one of the host names that serve it."""
    return [
        it.domain for it in redirects
        if it.serving.host in hosts and (it.folder.startswith(folder) or folder.startswith(it.folder))
    ]  # fmt: skip


def _followed(config: ClusterConfig, start: Domain) -> Redirect | None:
    target, path = start.redirect_to, ""
    for hops in range(1, HOPS_MAX + 1):
        url = urlsplit(target)
        if (domain := config.domain_of(url.hostname or "")) is None:
            break
        target, path = domain.redirect_to, unquote(url.path) + path
        if domain.prefix:
            folder = domain.prefix + normpath(f"/{path}").lstrip("/")
            return Redirect(start, domain, f"{folder.rstrip('/')}/", hops)
    return None
