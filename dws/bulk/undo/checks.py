"""The checks that an undo makes first: that its result would last, and could be read."""

from collections.abc import Collection, Iterable, Mapping, Sequence

from msgspec.structs import replace

from dws.bulk.undo.plan import UndoChange
from dws.errors import NotFound, Refused, Unavailable
from dws.primitives.grouping import grouped
from dws.protocol.limits import LIST_MAX_ENTRIES, LOCATE_MAX_NAMES
from dws.protocol.messages import Locate, Located, Versions, View
from dws.protocol.names import FORMER_APPS, is_below, site_of
from dws.protocol.releases import blob_name, is_state, missing_blobs, read_manifest, read_state, state_name
from dws.sdk.calls import ClientCalls
from dws.sdk.paging import pages_of, versions_of
from dws.tenancy.config import top_folder
from dws.tenancy.history import folder_of
from dws.tenancy.lifecycle import current_due_at
from dws.tenancy.records import LifecycleRule


def check_lifecycle(
    changes: Collection[UndoChange], rules: Mapping[str, LifecycleRule], now: float
) -> list[str]:
    """Return a warning for each bucket whose lifecycle rules will remove restored pages again.

    Raises Refused if a rule would do so at once. A stolen key can leave such a rule behind.

    Args:
        rules: The rule that would first remove a restored page, by page name.
    """
    warnings: dict[str, str] = {}
    for name in (each.name for each in changes if each.version and each.name in rules) if rules else ():
        bucket, rule = folder_of(name), rules[name]
        prefix = f"/{bucket}/{rule.prefix}"
        advice = f"`dws bucket show {bucket}` lists the rules, and `dws bucket set` removes them"
        if current_due_at(rule, now) <= now:
            raise Refused(f"a lifecycle rule whose date has passed would remove {prefix} again; {advice}")
        warnings.setdefault(bucket, f"a lifecycle rule will remove the restored files of {prefix}; {advice}")
    return list(warnings.values())


async def without_copies(client: ClientCalls, versions: Iterable[tuple[str, int]]) -> set[str]:
    """Return the names among some (page name, version) pairs of which no live server has a copy."""
    lost = set()
    for some in grouped(versions, LOCATE_MAX_NAMES):
        request = Locate([name for name, _ in some], versions=[version for _, version in some])
        located: Located = await client.internal.call(request)
        for later in located.later:
            name, version = some[later.index]
            if not (later.retry_s and await _is_readable(client, name, version)):
                lost.add(name)
    return lost


async def _is_readable(client: ClientCalls, name: str, version: int) -> bool:
    """Read a version's first byte. Unlike a lookup, a read waits for servers that are still synchronizing."""
    try:
        await client.get(name, version=version, end=1)
    except (NotFound, Unavailable):
        return False
    return True


async def check_releases(client: ClientCalls, changes: Collection[UndoChange], at: float) -> None:
    """Raise Refused if a site would go back to an active release whose files cannot all be read."""
    for change in changes:
        if change.version and is_state(change.name):
            await _check_site(client, site_of(change.name), change.version, at)


async def _check_site(client: ClientCalls, site: str, state_version: int, at: float) -> None:
    state = read_state(await client.get(state_name(site), version=state_version))
    if (release := state.current) is None or not release.manifest:
        return
    blobs = versions_of(client, Versions(blob_name(site, b""), View.AT, LIST_MAX_ENTRIES, at=at))
    versions = {record.digest: record.version async for record in blobs.records()}
    lost = await without_copies(client, ((blob_name(site, it), versions[it]) for it in versions))
    versions = {it: version for it, version in versions.items() if blob_name(site, it) not in lost}

    async def read(digests: Sequence[bytes]) -> dict[bytes, bytes]:
        return {
            it: await client.get(blob_name(site, it), version=versions[it])
            for it in digests
            if it in versions
        }

    lists = await read([release.manifest])
    if lists:
        lists |= await read(read_manifest(lists[release.manifest]).parts)
    if missing_blobs(
        replace(state, releases=(release,)), versions, lambda some: ((it, lists[it]) for it in some)
    ):
        text = f"{site}/ would go back to release {release.number}, but some of its files were purged"
        text += " or are on no live server" if lost else ""
        raise Refused(f"{text}; choose a later time, or deploy the site again")


async def former_apps_of(client: ClientCalls, target: str, changes: Collection[UndoChange]) -> list[str]:
    """Return the released prefixes whose data the changes to the page or folder `target` bring back."""
    prefixes = []
    async for record in pages_of(client, FORMER_APPS + top_folder(target)).records():
        prefix = f"/{record.name.removeprefix(FORMER_APPS)}/"
        if any(0 < it.version < record.version and is_below(it.name, prefix) for it in changes):
            prefixes.append(prefix)
    return prefixes
