"""Warns or asks before `dws put` or `dws rm` publishes content that a stored rule file protects.

Such content has a password in `_headers` or `netlify.toml`, or a blocking rule in `_redirects`.
"""

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, islice
from typing import Final, NamedTuple

from dws.access.blocking_rules import BlockingChange
from dws.access.comparison import as_headers, is_unprotected
from dws.access.exposure import is_password_file, passwords_in
from dws.access.password_lines import sample_paths
from dws.access.site_rules import FILE_MAX_BYTES
from dws.cli import exposure, output, prompts
from dws.cli.session import Session
from dws.errors import DwsError
from dws.primitives.grouping import grouped
from dws.protocol.limits import LOCATE_MAX_NAMES
from dws.protocol.names import folders_above, site_of
from dws.protocol.namespace import DATA, Kind, kind_of
from dws.protocol.releases import is_state
from dws.sdk.client import Client, calls_of
from dws.sdk.stored_guards import GuardReader
from dws.sdk.transport.thread_runner import complete
from dws.tenancy.config import is_in_site

_NAMED_MAX: Final = 3


class Change(NamedTuple):
    """What a command does to the stored pages.

    Attributes:
        uploaded: The content of the uploaded `_headers`, `netlify.toml` and `_redirects` files.
        removed: The names of the removed pages. They are iterated twice.
        old_names: The old name of each renamed page, by its new name.
    """

    uploaded: Mapping[str, bytes] = {}
    added: Iterable[str] = ()
    removed: Iterable[str] = ()
    old_names: Mapping[str, str] = {}


def can_protect(name: str) -> bool:
    return is_password_file(name) or name.endswith("/_redirects")


def review(session: Session, change: Change, *, may_ask: bool) -> bool:
    """Warn if a change would publish protected content, and return True to proceed."""
    new = {**dict.fromkeys(filter(can_protect, change.removed), b""), **change.uploaded}
    if not (new or change.old_names):
        return True
    try:
        with session.client() as client:
            names = list(islice(_Search(client, change, new).opened(), _NAMED_MAX + 1))
    except DwsError as error:
        # A dry run works without a cluster, and this change may be the one that repairs a damaged file.
        output.warn(f"could not check whether this publishes protected content: {error}")
        return True
    if not names:
        return True
    shown = output.printable(", ".join(names[:_NAMED_MAX]) + (" and others" if names[_NAMED_MAX:] else ""))
    output.warn(
        f"this ends the password or blocking rule of {shown}, so anyone can read that content;"
        " `dws password set` protects it without a file"
    )
    return prompts.confirm("continue anyway?") if may_ask and exposure.is_interactive() else True


class _Search:
    """A search for what a change publishes. `new` has the content of its rule files, or b"" for a removal."""

    def __init__(self, client: Client, change: Change, new: Mapping[str, bytes]) -> None:
        self._client, self._change, self._new = client, change, new
        self._config = client._config()
        stored = (it.record.name for it in client.stat(list(new)) if it)
        applied = (name for name in stored if is_in_site(self._config.buckets, name))
        old = {name: client.get(name, end=FILE_MAX_BYTES + 1) for name in applied}
        self._blocking: dict[str, BlockingChange] = {}
        #: The folders in which a file with passwords or blocking rules is replaced or removed.
        self._folders: set[str] = set()
        #: The paths of apps that may lose a password, and those that lose a blocking rule.
        self._app_paths, self._unblocked = set[str](), set[str]()
        for name, data in old.items():
            self._add_file(name, data)

    def _add_file(self, name: str, old: bytes) -> None:
        site, new = name.rpartition("/")[0], self._new[name]
        if is_password_file(name):
            if old != new and passwords_in(name, old).folders:
                self._folders.add(f"{site}/")
                [headers], apps = as_headers({name: old}).values(), self._apps(site)
                paths = (it for it in (*apps, *sample_paths(headers)) if f"{it}/".startswith(apps))
                self._app_paths.update(site + path for path in paths)
        elif (rules := BlockingChange(old, new)).had_blocking_rules:
            self._blocking[f"{site}/"] = rules
            if old != new:
                self._folders.add(f"{site}/")
                self._unblocked.update(site + path for path in rules.opened_app_paths(self._apps(site)))

    def _apps(self, site: str) -> tuple[str, ...]:
        return tuple(complete(calls_of(self._client)._app_paths(site)))

    def opened(self) -> Iterator[str]:
        """Yield the pages, app paths and deployed sites that are protected now, and public afterwards."""
        reader, found = GuardReader(calls_of(self._client), self._config.buckets), set[str]()
        for names in grouped(self._candidates(), LOCATE_MAX_NAMES):
            old_names = [self._change.old_names.get(name, name) for name in names]
            versions = complete(reader.current_above([*names, *old_names]))
            before, after = (complete(reader.read(versions, new=it)) for it in (None, self._new))
            for name, old_name in zip(names, old_names, strict=True):
                was_protected = before.rule_for(old_name) or self._is_unblocked(name, old_name)
                if was_protected and name not in found and is_unprotected(self._config, after, name):
                    found.add(name)
                    yield f"{site_of(name)}/" if is_state(name) else name

    def _candidates(self) -> Iterator[str]:
        outermost = (it for it in sorted(self._folders) if not self._is_affected(it[:-1]))
        stored = (record.name for folder in outermost for record in self._client.list(folder, kinds=DATA))
        # Hashes take less memory than the names of a large removal.
        removed = set(map(hash, filter(self._is_affected, self._change.removed)))
        staying = (
            it for it in stored if hash(it) not in removed and (is_state(it) or kind_of(it) is Kind.FILE)
        )
        added = filter(self._is_affected, self._change.added)
        return chain(self._change.old_names, sorted(self._app_paths | self._unblocked), staying, added)

    def _is_affected(self, name: str) -> bool:
        return not self._folders.isdisjoint(folders_above(name))

    def _is_unblocked(self, name: str, old_name: str) -> bool:
        return name in self._unblocked or any(
            self._blocking[folder].opens_file(*(it.removeprefix(folder[:-1]) for it in (name, old_name)))
            for folder in filter(self._blocking.__contains__, folders_above(old_name))
        )
