"""Decides which site passwords a restore stores, and which pages it must leave out for lack of one."""

from collections.abc import Callable

from dws.access.password_settings import setting_for
from dws.backup.restore_plan import RestoreJob
from dws.protocol.names import RESERVED_PREFIX, is_below, is_in_releases, site_of
from dws.tenancy.config import ClusterConfig
from dws.tenancy.records import SitePassword, page_of


def is_wanted(job: RestoreJob, password: SitePassword, has_pages: Callable[[str], bool]) -> bool:
    """Return True if a password belongs to the restored pages, and would lock nobody out of other ones."""
    if job.is_wanted(page_of(password)) or job.is_wanted(password.prefix):
        return True
    return any(is_below(it, password.prefix) for it in job.prefixes) and not has_pages(password.prefix)


class LostPasswords:
    """The protection that password settings gave in a backup, and do not give in the cluster."""

    def __init__(self, saved: ClusterConfig, live: ClusterConfig) -> None:
        self._saved, self._live = saved, live
        self._lost = [
            prefix for prefix, previews in saved.passwords if not setting_for(live, prefix, previews)
        ]

    def prefix_for(self, name: str) -> str:
        """Return the prefix whose password a page has lost, or ""."""
        if not self._lost or name.startswith(RESERVED_PREFIX):
            return ""
        if not is_in_releases(name):
            return self._lost_above(name, is_preview=False)
        # The name of a release's file shows neither its path nor whether it belongs to a preview.
        site = f"{site_of(name)}/"
        within = next((it for it in self._lost if is_below(it, site)), "")
        return within or self._lost_above(site, is_preview=False) or self._lost_above(site, is_preview=True)

    def _lost_above(self, name: str, *, is_preview: bool) -> str:
        saved = setting_for(self._saved, name, is_preview)
        return saved.prefix if saved and not setting_for(self._live, name, is_preview) else ""
