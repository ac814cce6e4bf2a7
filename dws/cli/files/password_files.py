"""Warns or asks before `dws put` or `dws rm` ends the password of a stored `_headers` or `netlify.toml`."""

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, islice
from typing import Final

from blake3 import blake3

from dws.access.comparison import is_unprotected
from dws.access.exposure import guarded_prefix, is_password_file
from dws.cli import exposure, output, prompts
from dws.primitives.grouping import grouped
from dws.protocol.limits import LOCATE_MAX_NAMES
from dws.protocol.names import folders_above, site_of
from dws.protocol.namespace import DATA
from dws.protocol.releases import is_state
from dws.sdk.client import Client, calls_of
from dws.sdk.stored_guards import GuardReader
from dws.sdk.transport.thread_runner import complete

_NAMED_MAX: Final = 3


def review(
    client: Client,
    uploaded: Mapping[str, bytes],
    added: Iterable[str],
    removed: Iterable[str],
    *,
    may_ask: bool,
) -> bool:
    """Warn if a change would publish protected pages, and return True to proceed.

    Args:
        uploaded: The content of the password files among the `added` pages.
        removed: The pages that the change removes. They are iterated twice.
    """
    changed = {**dict.fromkeys(filter(is_password_file, removed), b""), **uploaded}
    names = list(islice(_opened(client, changed, added, removed), _NAMED_MAX + 1)) if changed else []
    if not names:
        return True
    shown = ", ".join(names[:_NAMED_MAX]) + (" and others" if len(names) > _NAMED_MAX else "")
    advice = "a password from `dws password set` does not depend on a file"
    output.warn(
        output.printable(f"this ends the password of {shown}, so anyone can read that content; {advice}")
    )
    return prompts.confirm("continue anyway?") if may_ask and exposure.is_interactive() else True


def _opened(
    client: Client, changed: Mapping[str, bytes], added: Iterable[str], removed: Iterable[str]
) -> Iterator[str]:
    """Yield the pages, apps and deployed sites that need a password now, and are public afterwards."""
    stored = (it.record for it in client.stat(list(changed)) if it)
    replaced = {it.name: it.version for it in stored if it.digest != blake3(changed[it.name]).digest()}
    if not replaced:
        return
    config = client._config()
    reader = GuardReader(calls_of(client), config.buckets)
    if not (folders := set(map(guarded_prefix, complete(reader.read(replaced)).password_rules))):
        return

    def is_affected(name: str) -> bool:
        return not folders.isdisjoint(folders_above(name))

    outermost = (it for it in sorted(folders) if not is_affected(it[:-1]))
    listed = (record.name for folder in outermost for record in client.list(folder, kinds=DATA))
    apps = (app.prefix for app in client.status().apps)
    # Hashes take less memory than the names of a large removal.
    skipped = {hash(name) for name in removed if is_affected(name)}
    names = (it for it in chain(apps, listed, added) if is_affected(it) and hash(it) not in skipped)
    for group in grouped(names, LOCATE_MAX_NAMES):
        versions = complete(reader.current_above(group))
        before, after = (complete(reader.read(versions, new=it)) for it in (None, changed))
        for name in dict.fromkeys(group):
            if before.rule_for(name) and is_unprotected(config, after, name):
                skipped.add(hash(name))
                yield f"{site_of(name)}/" if is_state(name) else name
