"""The client methods for site passwords."""

from collections.abc import Sequence

from dws.config.change import Change, removed
from dws.config.changing import change, read_world
from dws.errors import BadRequest, NotConfigured
from dws.hazards import Consent
from dws.routing.password_scopes import with_addresses
from dws.routing.survey import Survey
from dws.sdk.calls import ClientCalls
from dws.sdk.password_review import meant_prefix
from dws.tenancy import passwords
from dws.tenancy.passwords import PasswordInfo
from dws.tenancy.proxies import check_target, host_and_path, resolved_prefix
from dws.tenancy.records import SitePassword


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
        if password and password_hash:
            raise BadRequest("give either a password or its hash, but not both")
        user, world = passwords.checked_user(user), await read_world(self)
        config, is_address = world.config, bool(host_and_path(prefix)[0])
        prefix = resolved_prefix(config, prefix)
        if is_address and passwords.is_folder_prefix(prefix) and (prefix, previews) not in config.passwords:
            # A deployed site also answers an address in another letter case.
            meant = await meant_prefix(self, config, prefix)
            prefix = meant if meant.lower() == prefix.lower() else prefix
        record = SitePassword(prefix, user, bool(previews))
        if password_hash:
            record = passwords.with_hash(record, passwords.checked_hash(password_hash, user))
        else:
            passwords.checked_password(password)
        wanted = Change.to(config, record, secret=password)
        consent = Consent.of(allow_public=allow_public, allow_losses=allow_losses)
        stored = (await change(self, world, [wanted], by, consent)).stored(wanted)
        return with_addresses(Survey(config.with_records(stored)), PasswordInfo.of(stored))

    async def passwords(self) -> list[PasswordInfo]:
        """Return the users of all protected prefixes. Their passwords cannot be retrieved."""
        survey = Survey(config := await self.internal.config())
        return [with_addresses(survey, it) for it in passwords.password_infos(config)]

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
        config = (world := await read_world(self)).config
        shown = passwords.shown_prefix(prefix := resolved_prefix(config, prefix, is_removal=True))
        infos = (
            it for it in passwords.password_infos(config) if (it.prefix, it.previews) == (shown, previews)
        )
        if not (ended := [it for it in infos if user in (None, it.user)]):
            whose = ("all users" if user is None else f"user {user}") + ", previews only" * previews
            advice = "see `dws password ls`, and pass --previews for one that protects only previews"
            raise NotConfigured(f"no such password: {shown} ({whose}); {advice}")
        records = (removed(SitePassword(prefix, it.user, previews), world.now) for it in ended)
        changes = [Change.to(config, it, is_reviewed=user is None) for it in records]
        consent = Consent.of(allow_secret, allow_public=allow_public, allow_losses=allow_losses)
        await change(self, world, changes, by, consent)
        return [with_addresses(Survey(config), it) for it in ended]
