"""The client methods for site passwords. Each change is one conditional write with its audit entry."""

import os
import time
from collections.abc import Sequence
from typing import Final

from dws.access.password_settings import setting_for
from dws.errors import BadRequest, NotConfigured
from dws.hazards import Consent, exposure, require_accepted
from dws.primitives.grouping import grouped
from dws.protocol.names import CONFIG_PREFIX
from dws.routing.review import first_password_hazards
from dws.sdk.audited import RecordWrite, write_records
from dws.sdk.calls import ClientCalls
from dws.sdk.password_review import doubling_hazards, meant_prefix, new_password_hazards, password_time
from dws.sdk.publication import password_removal_hazards
from dws.sdk.transport.hosts_behind import require_in_force
from dws.tenancy import passwords
from dws.tenancy.audit import AuditEntry
from dws.tenancy.config import ClusterConfig
from dws.tenancy.passwords import PasswordInfo
from dws.tenancy.proxies import check_target, host_and_path, resolved_prefix
from dws.tenancy.records import SitePassword, page_of

_BATCH_RECORDS: Final = 500
_SALT_BYTES: Final = 16


class PasswordCalls(ClientCalls):
    """Changes need the admin role, and are in force at every gateway unless NotInForce is raised."""

    async def set_password(
        self, prefix: str, user: str, password: str = "", *, previews: bool = False, by: str = "",
        allow_public: bool = False, allow_losses: bool = False, password_hash: str = "",
    ) -> PasswordInfo:  # fmt: skip
        """Add a user to a prefix, or change that user's password.

        Visitors then need a password for the files, releases, previews and apps below the prefix, or with
        `previews` only for its previews. The longest prefix with passwords decides. `prefix` is a folder, or
        an address such as `HOST/PATH` or a URL. Raises BadName or BadRequest. In place of the password,
        `password_hash` takes a bcrypt hash from Caddy or htpasswd, or one from `dws password hash`.

        Raises Unsafe if the prefix covers nothing and looks like a typo, unless `allow_public` is set, or if
        a rule file has a password for a narrower path, unless `allow_losses` is set.
        """
        check_target(prefix)
        user = passwords.checked_user(user)
        if not password_hash:
            hashed = await self._runner.offload(new_hash, password)
        elif password:
            raise BadRequest("give either a password or its hash, but not both")
        else:
            hashed = passwords.checked_hash(password_hash, user)
        config, is_address = await self.internal.config(), bool(host_and_path(prefix)[0])
        prefix = resolved_prefix(config, prefix)
        if previews and not passwords.is_folder_prefix(prefix):
            raise BadRequest("a proxy has no previews; leave out --previews")
        hazards = []
        if passwords.is_folder_prefix(prefix) and (prefix, previews) not in config.passwords:
            meant = await meant_prefix(self, config, prefix)
            # A deployed site also answers an address in another letter case.
            prefix = meant if is_address and meant.lower() == prefix.lower() else prefix
            hazards = await new_password_hazards(self, config, prefix, meant, previews)
        if not previews and (prefix, False) not in config.passwords:
            hazards += first_password_hazards(config, prefix, user)
        require_accepted(hazards, Consent.of(allow_public=allow_public, allow_losses=allow_losses))
        record = SitePassword(prefix, user, bool(previews), set_at=password_time(config, prefix))
        record = passwords.with_hash(record, hashed)
        _, version = await self.internal.setting(page_of(record), SitePassword)
        mark = "" if (prefix, record.previews) in config.passwords else passwords.FIRST_MARK
        info = PasswordInfo.of(record, config)
        entry = AuditEntry(
            record.set_at, by, "password set", info.prefix, mark + password_detail(user, previews)
        )
        await write_records(self, [RecordWrite.of(record, version)], entry)
        await require_in_force(self._runner)
        return info

    async def passwords(self) -> list[PasswordInfo]:
        """Return the users of all protected prefixes. Their passwords cannot be retrieved."""
        return passwords.password_infos(ClusterConfig(await self.internal.records(CONFIG_PREFIX)))

    async def remove_password(
        self, prefix: str, user: str | None = None, *, previews: bool = False, by: str = "",
        allow_public: bool = False, allow_secret: Sequence[str] = (), allow_losses: bool = False,
    ) -> list[PasswordInfo]:  # fmt: skip
        """Remove the password of `user`, or by default of all users, and return the removed entries.

        A prefix is no longer protected once its last user is removed, so naming that user raises Unsafe
        unless `allow_public` is set. So does a secret file that `allow_secret` does not name, if it would
        become public. `allow_losses` accepts that visitors then need both a wider password and that of a
        rule file. Raises NotFound.
        """
        check_target(prefix)
        user = None if user is None else passwords.checked_user(user)
        pages = {it.name: it for it in await self.internal.records(CONFIG_PREFIX)}
        config = ClusterConfig(pages.values())
        shown = passwords.shown_prefix(prefix := resolved_prefix(config, prefix, is_removal=True))
        entry = AuditEntry(time.time(), by, "password rm", shown, password_detail(user, previews))
        in_scope = [
            it for it in passwords.password_infos(config) if (it.prefix, it.previews) == (shown, previews)
        ]
        if not (removed := [it for it in in_scope if user in (None, it.user)]):
            advice = "see `dws password ls`, and pass --previews for one that protects only previews"
            raise NotConfigured(f"no such password: {shown} ({entry.detail}); {advice}")
        after = config.changed(passwords=dict(config.passwords))
        is_last, hazards = len(after.passwords.pop((prefix, previews)).users) == len(removed), []
        outer = setting_for(after, prefix, previews)
        if is_last and user:
            need = f"only a password of {passwords.shown_prefix(outer.prefix)}" if outer else "no password"
            text = f"without its last user, visitors of {shown} would need {need}"
            hazards.append(exposure(text, "add another user first"))
        if is_last and not previews and passwords.is_folder_prefix(prefix):
            hazards += await password_removal_hazards(self, after, prefix)
            hazards += await doubling_hazards(self, config, after, prefix) if outer else []
        consent = Consent.of(allow_secret, allow_public=allow_public, allow_losses=allow_losses)
        require_accepted(hazards, consent.within(prefix))
        marks = (SitePassword(prefix, it.user, it.previews, removed_at=entry.at) for it in removed)
        writes = [RecordWrite.of(it, pages[page_of(it)].version) for it in marks]
        if not is_last:
            # Two removals could each rely on the other's user, and end the protection together. The balancer
            # skips this unchanged record, but checks its version.
            kept = next(it for it in config.passwords[prefix, previews].users.values() if it.user != user)
            writes.append(RecordWrite.of(kept, pages[page_of(kept)].version))
        for batch in grouped(writes, _BATCH_RECORDS):
            await write_records(self, batch, entry)
        if not is_last:  # the prefix stays protected, and a user has lost access to it
            await require_in_force(self._runner)
        return removed


def new_hash(password: str) -> str:
    """Return the text of a new, salted hash. Raises BadRequest. Keep it off an event loop."""
    salt = os.urandom(_SALT_BYTES)
    hashed = passwords.hash_password(passwords.checked_password(password), salt)
    return passwords.hash_of(SitePassword("", "", salt=salt, scrypt=hashed))


def password_detail(user: str | None, previews: bool) -> str:
    return ("all users" if user is None else f"user {user}") + (", previews only" if previews else "")
