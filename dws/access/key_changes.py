"""Finds the access keys and the settings that one access key made or changed, also through other keys.

A thief can write any action, target and detail into an audit entry. The search therefore follows what a thief
cannot choose: an entry's author, its list of records, its version, which it shares with the records of its
batch, and the maker in a key's record.
"""

import re
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from math import inf
from typing import Final

from msgspec import Struct

from dws.errors import NotConfigured
from dws.protocol.messages import Record
from dws.tenancy import audit
from dws.tenancy.audit import AuditEntry
from dws.tenancy.records import KEYS, AccessKey, protects_pages, record_kind, setting_of
from dws.tenancy.records.access_keys import AUTHOR_PREFIX
from dws.tenancy.records.kind import KINDS, Words
from dws.tenancy.records.registry import removal_time

_ENTRIES_MAX: Final = 50_000
_ENTRIES_SHOWN: Final = 5
_CREATION: Final = "access-key create"
#: An entry that was restored through the tunnel names the restoring key and its original author.
_AUTHOR: Final = re.compile(rf"(?:^|\(unverified: ){AUTHOR_PREFIX}([^ )]+)")


class ChangedRecord(Struct, frozen=True):
    """A key or a setting that was made or changed.

    Attributes:
        entries: The newest of these changes. A key's entries may have expired.
        before: The last earlier change, which may show the previous values.
        after: The last change by anyone else, if that came later.
        commands: The alternative `dws` commands that reverse the changes.
    """

    description: str
    entries: list[AuditEntry]
    before: AuditEntry | None = None
    after: AuditEntry | None = None
    commands: list[Words] = []


class KeyChanges(Struct, frozen=True):
    """What remains of the changes of an access key and its descendants.

    Attributes:
        keys: The keys that are not revoked yet, by name.
        is_complete: False if there were too many changes to find them all.
        is_revoked: True if the key itself is revoked.
    """

    keys: dict[str, ChangedRecord] = {}
    settings: list[ChangedRecord] = []
    is_complete: bool = True
    is_revoked: bool = False


class _Batch(Struct):
    version: int
    entry: AuditEntry
    pages: set[str]

    @property
    def topic(self) -> tuple[str, str]:
        return self.entry.action.partition(" ")[0], self.entry.target


class _History(Struct):
    """The changes of one record by the keys in question, between those of others."""

    before: AuditEntry | None = None
    entries: list[AuditEntry] = []
    after: AuditEntry | None = None


class ChangeFinder:
    """A search for the changes of the key `name`, which gets the audit log through `add`. Raises NotFound.

    Args:
        config: The pages below CONFIG_PREFIX.
        since: The Unix time from which the changes of every key called `name` count. By default, all changes
            of the latest such key do.
    """

    def __init__(self, name: str, config: Iterable[Record], since: float | None = None) -> None:
        self._name = name
        self._since = -inf if since is None else since - audit.CLOCK_SKEW_MAX_S
        self._config = {it.name: it for it in config}
        settings = map(setting_of, self._config.values())
        self._keys = {it.name: it for it in settings if isinstance(it, AccessKey)}
        if name not in self._keys:
            raise NotConfigured(f"no such access key: {name}")
        self._pages_by_version = defaultdict[int, set[str]](set)
        for page in self._config.values():
            self._pages_by_version[page.version].add(page.name)
        self._subjects = {it.subject for it in KINDS.values() if it.subject}
        self._batches = deque[_Batch](maxlen=_ENTRIES_MAX)

    def add(self, record: Record) -> None:
        pages = {*audit.records_of(record), *self._pages_by_version.get(record.version, ())}
        batch = _Batch(record.version, audit.entry_of(record), pages)
        if pages or batch.topic[0] in self._subjects:
            self._batches.append(batch)

    def result(self) -> KeyChanges:
        made = self._made_keys()
        histories, unmatched = self._replay(made)
        for name in made:
            histories.setdefault(KEYS + name, _History())
        histories.pop(KEYS + self._name, None)
        keys, settings = {}, []
        for name, history in histories.items():
            if (page := self._config.get(name)) and (changed := _remaining(page, history)):
                if isinstance(key := setting_of(page), AccessKey) and not key.revoked_at:
                    keys[key.name] = changed
                else:
                    settings.append(changed)
        settings += (ChangedRecord(" ".join(it.topic), [it.entry]) for it in unmatched)
        is_complete = len(self._batches) < _ENTRIES_MAX and audit.MORE_RECORDS not in histories
        return KeyChanges(keys, settings, is_complete, bool(self._keys[self._name].revoked_at))

    def _made_keys(self) -> list[str]:
        """Return the descendants according to the keys' own records, which outlast the audit log."""
        children = defaultdict[tuple[str, str], list[AccessKey]](list)
        for key in self._keys.values():
            if key.name != self._name and key.created_at >= self._since:
                children[key.made_by, key.made_by_id].append(key)
        found = [self._keys[self._name]]
        for key in found:
            found += children.pop((key.name, key.id), ())
        return [it.name for it in found[1:]]

    def _replay(self, made: list[str]) -> tuple[dict[str, _History], list[_Batch]]:
        """Return the history of each page that the keys wrote, and their entries that match no page."""
        suspects = {self._name, *made}
        histories: dict[str, _History] = {}
        unmatched: list[_Batch] = []
        latest: dict[str, AuditEntry] = {}
        for batch in self._in_order():
            entry = batch.entry
            if suspects.isdisjoint(_AUTHOR.findall(entry.by)):
                for page in batch.pages & histories.keys():
                    if page in self._config and self._config[page].version >= batch.version:
                        histories[page].after = entry
                if entry.action == _CREATION and entry.target != self._name:
                    suspects.discard(entry.target)  # the name now belongs to an unrelated key
                    histories.pop(KEYS + entry.target, None)
                elif entry.action == _CREATION and self._since == -inf:
                    suspects, histories, unmatched = {self._name}, {}, []
            elif entry.at >= self._since:
                for page in sorted(batch.pages, reverse=True):  # a proxy comes before its domain
                    history = histories.setdefault(page, _History(latest.get(page)))
                    history.entries.append(entry)
                    history.after = None
                suspects.update(it.removeprefix(KEYS) for it in batch.pages if it.startswith(KEYS))
                unmatched += [] if batch.pages else [batch]
            latest |= dict.fromkeys(batch.pages, entry)
        return histories, unmatched

    def _in_order(self) -> Iterator[_Batch]:
        """Yield the batches by version, because clients choose the times.

        An entry from before 0.7.0 names no pages. If they have been replaced since, it gets those of the
        other entries with its subject and target.
        """
        pages_by_topic = defaultdict[tuple[str, str], set[str]](set)
        for batch in self._batches:
            subject, target = batch.topic
            pages_by_topic[batch.topic].update(it for it in batch.pages if record_kind(it).subject == subject)
            if subject == record_kind(KEYS).subject:
                pages_by_topic[batch.topic] = {KEYS + target}
        for batch in sorted(self._batches, key=lambda it: it.version):
            yield _Batch(batch.version, batch.entry, batch.pages or pages_by_topic[batch.topic])


def _remaining(page: Record, history: _History) -> ChangedRecord | None:
    """Describe the changes of a record, or return None if nothing is left to reverse."""
    kind, setting, entries = record_kind(page.name), setting_of(page), history.entries
    if kind.is_automatic and not kind.subject:
        return None
    if removal_time(setting) or (kind.reversal_if_empty and setting is None):
        # Nothing is left of a record that the keys added and removed again.
        was_absent = history.before is None or history.before.action.endswith((" rm", " revoke"))
        was_added = not entries or (len(entries) > 1 and entries[0].action.endswith((" add", " create")))
        if history.after or (was_absent and was_added and not protects_pages(page.name)):
            return None
    if setting is None:
        description = f"{kind.subject} setting" if kind.subject else page.name
        reversals = [kind.reversal_if_empty] if kind.reversal_if_empty else []
    else:
        description = kind.description(setting).removeprefix("record of the ")
        reversals = list(kind.reversals(setting, "; ".join(f"{it.action} {it.detail}" for it in entries)))
    if isinstance(setting, AccessKey):
        description += f" ({setting.grants_text})"
    commands: list[Words] = [(kind.subject, *it) for it in reversals]
    return ChangedRecord(description, entries[-_ENTRIES_SHOWN:], history.before, history.after, commands)
