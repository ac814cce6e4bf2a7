"""Finds the guards that removed domains had, so that a rename is reviewed even if it takes two steps."""

from collections.abc import Collection, Iterator

from msgspec.structs import replace

from dws.tenancy.config import DEFAULTS, ClusterConfig, top_folder
from dws.tenancy.passwords import overlap, password_prefix
from dws.tenancy.records import Domain, Proxy, SitePassword


def former_records(
    config: ClusterConfig, opened: Collection[str], has_new_proxy: bool
) -> Iterator[Domain | Proxy | SitePassword]:
    """Yield the removed domains that a change could succeed, with their proxies and passwords, as if in use.

    Args:
        opened: The folders, and the roots of domains without a folder, that get a new address.
    """
    if not (opened or has_new_proxy):
        return
    proxies = [it for it in config.pages_of(Proxy).values() if it.removed_at and it.upstreams]
    passwords = [it for it in config.pages_of(SitePassword).values() if it.removed_at]
    for old in (it for it in config.pages_of(Domain).values() if it.removed_at):
        root, bucket = password_prefix(old, ""), config.buckets.get(top_folder(old.prefix), DEFAULTS)
        own = [it for it in proxies if it.host == old.host and it.removed_at >= old.removed_at]
        may_share_upstream = has_new_proxy and (own or any(it.proxy for it in old.rules))
        is_near = password_prefix(Domain(old.host), "") in opened or any(overlap(root, it) for it in opened)
        if (may_share_upstream or is_near) and old.removed_at > bucket.name_reused_at:
            ended = (it for it in passwords if it.removed_at >= old.removed_at and overlap(it.prefix, root))
            records: tuple[Domain | Proxy | SitePassword, ...] = (old, *own, *ended)
            yield from (replace(it, removed_at=0.0) for it in records)
