"""What the audit log tells an undo: which histories were purged, and which settings have changed."""

from collections import deque
from collections.abc import Mapping
from typing import Final

from dws.protocol.names import folders_above
from dws.tenancy.audit import PURGE_ACTION, AuditEntry, time_text
from dws.tenancy.history import folder_of
from dws.tenancy.records import ROOT, Bucket

_SHOWN_MAX: Final = 10


class AuditTrail:
    """A summary of the audit entries after an undo's time, for the undo of a top-level folder or of ROOT.

    Customers see its texts, so these name no author, no key and nothing about other buckets.
    """

    def __init__(self, folder: str, buckets: Mapping[str, Bucket]) -> None:
        self._folder = folder
        self._since = buckets[folder].grants_since if folder in buckets else 0.0
        self._newest: deque[str] = deque(maxlen=_SHOWN_MAX)
        self._count = 0
        self.purged: set[str] = set()
        """The pages and folders whose kept versions were purged, without trailing slashes."""

    def add(self, entry: AuditEntry) -> None:
        if entry.action == PURGE_ACTION:
            self.purged.add(entry.target.removesuffix("/"))
        elif entry.at > self._since and (text := self._setting_text(entry)):
            self._count += 1
            self._newest.append(f"an undo does not reverse this change of {time_text(entry.at)}: {text}")

    def was_purged(self, name: str) -> bool:
        return bool(self.purged) and any(it[:-1] in self.purged for it in folders_above(f"{name}/"))

    @property
    def changed_settings(self) -> list[str]:
        more = self._count - len(self._newest)
        rest = [f"{more:,} earlier changes of settings stay too; `dws audit` lists them"] if more else []
        return [*self._newest, *rest]

    def _setting_text(self, entry: AuditEntry) -> str:
        """Describe an entry if it changed a setting that applies to the folder. Otherwise return ""."""
        subject = entry.action.partition(" ")[0]
        if subject == "bucket" and (entry.target == ROOT or self._folder in (ROOT, entry.target)):
            return f"{entry.action} {entry.target}" + (f" ({entry.detail})" if entry.detail else "")
        if subject == "domain" and self._contains(entry.detail):
            return f"{entry.action} {entry.target}"
        prefixes = (grant.partition(" ")[2] for grant in entry.detail.split(", "))
        if entry.action == "access-key create" and any(map(self._contains, prefixes)):
            return "an access key was created"
        return ""

    def _contains(self, prefix: str) -> bool:
        return self._folder == ROOT or (prefix.startswith("/") and folder_of(prefix) == self._folder)
