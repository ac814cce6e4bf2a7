"""Lists what an access key has made or changed, and revokes the keys among that."""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from dws.access.key_changes import ChangeFinder, KeyChanges
from dws.config.calls import ChangeCalls
from dws.errors import BadName, Conflict, NotConfigured, NotInForce
from dws.protocol.names import AUDIT_PREFIX, CONFIG_PREFIX
from dws.sdk.paging import pages_of
from dws.tenancy.validation import checked_key_name

_ROUNDS_MAX: Final = 10


async def changes_by_key(client: ChangeCalls, name: str, since: float | None = None) -> KeyChanges:
    """Return what remains of the changes of an access key and its descendants. Raises NotFound."""
    finder = ChangeFinder(checked_key_name(name), await client.internal.records(CONFIG_PREFIX), since)
    async for record in pages_of(client, AUDIT_PREFIX).records():
        finder.add(record)
    return await client.internal.runner.offload(finder.result)


async def revoke_descendants(
    client: ChangeCalls, name: str, since: float | None, *, keep: str, on_revoked: Callable[[str], None],
    by: str = "",
) -> KeyChanges:  # fmt: skip
    """Revoke a key and every key that it or its descendants made or changed. Return the remaining changes.

    Until a key is revoked, it can make further keys or bring back revoked ones, so this works in rounds.

    Args:
        keep: The name of the caller's own key, without which it could not go on. That key stays valid.
        on_revoked: Gets the name of each revoked descendant.
    """
    for _ in range(_ROUNDS_MAX):
        if name != keep:
            with suppress(NotInForce):  # a host that is away must not shield the descendants
                await client.revoke_access_key(name, by=by)
        changes = await changes_by_key(client, name, since)
        descendants = [it for it in changes.keys if it != keep]
        if not descendants and (changes.is_revoked or name == keep):
            return changes
        for each in descendants:
            if await _try_to_revoke(client, each, by):
                on_revoked(each)
    return await changes_by_key(client, name, since)


async def _try_to_revoke(client: ChangeCalls, name: str, by: str) -> bool:
    """Return False if a key resists. It then stays in the list, and must not shield the other keys."""
    try:
        with suppress(NotInForce):
            await client.revoke_access_key(name, by=by)
    except (BadName, Conflict, NotConfigured):
        return False
    return True
