"""Plans a rollback that keeps the site's live passwords.

The passwords go into the `_headers` files of a copy of the old release, so every gateway enforces
them. A rollback to ordinary pages writes them into the stored `_headers` pages instead.
"""

import secrets
import time
from typing import NamedTuple

from blake3 import blake3
from msgspec.structs import replace

from dws.access.comparison import PasswordFiles
from dws.access.password_settings import setting_for
from dws.deploy.review import review_activation
from dws.deploy.versions import SiteVersions
from dws.errors import Refused
from dws.primitives.plurals import names_text
from dws.protocol.messages import ABSENT
from dws.protocol.releases import File, Release, SiteState, blob_name, pack_manifest


class Switch(NamedTuple):
    """The release to activate, whose number is 0 if it is new, and the pages to store in the same batch."""

    release: Release
    notices: list[str]
    pages: dict[str, bytes]
    conditions: dict[str, int]


async def plan_rollback(versions: SiteVersions, state: SiteState, target: Release) -> Switch:
    """Return how to roll back to a release. Raises Refused if that cannot keep the passwords."""
    site, live, plain = versions.site, state.current, Switch(target, [], {}, {})
    if live is None or live is target or live.is_open:
        return plain
    if live.copy_of == target.number:
        return Switch(live, [_copy_notice(site, target)], {}, {})
    if setting_for(await versions.config(), f"{site}/"):
        return plain
    review = await review_activation(versions, live, target.manifest, old_paths={})
    if review.incomplete:
        raise passwords_not_kept(site, target, review.incomplete)
    if not review.changes_password:
        return plain
    written = (await versions.compare(live.manifest, target.manifest)).with_live_passwords()
    await versions.assume(target.manifest, written)
    if (await versions.compare(live.manifest, target.manifest)).changes_password:
        raise passwords_not_kept(
            site, target, "the Basic-Auth rules are invalid, or overlap with the old ones"
        )
    if target.manifest:
        return await _to_copy(versions, state, target, written)
    for name in written:
        if not await versions.applies_stored(name):
            raise passwords_not_kept(site, target, f"a stored {name} would have no effect")
    conditions = {name: versions.page_versions.get(name, ABSENT) for name in written}
    notice = f"kept the live passwords by writing them to {names_text(sorted(written))}"
    return Switch(target, [notice], written, conditions)


def passwords_not_kept(site: str, target: Release, reason: str) -> Refused:
    return Refused(
        f"nothing was changed, because the rollback cannot keep the live passwords: {reason[:200]}. First"
        f" protect the site with `dws password set {site}/ USER`, or add --old-passwords to use only the"
        f" passwords of release {target.number}, if it has any"
    )


async def _to_copy(
    versions: SiteVersions, state: SiteState, target: Release, written: PasswordFiles
) -> Switch:
    site, files, contents = versions.site, await versions.blobs.files(target.manifest), {}
    _, stored = pack_manifest(files)
    for name, data in written.items():
        contents[digest := blake3(data).digest()] = data
        files[name.removeprefix(site)] = File(digest, len(data))
    manifest, blobs = pack_manifest(files)
    notices = [_copy_notice(site, target)]
    for release in state.kept:
        if (release.copy_of, release.manifest) == (target.number, manifest):
            return Switch(release, notices, {}, {})
    copy = replace(
        target, number=0, manifest=manifest, secret=secrets.token_hex(16), made_at=time.time(),
        files=len(files), size_bytes=sum(it.size for it in files.values()), preview_name="",
        preview_secret="", is_open=False, copy_of=target.number,
    )  # fmt: skip
    pages = {blob_name(site, it): data for it, data in (blobs | contents).items() if it not in stored}
    return Switch(copy, notices, pages, {})


def _copy_notice(site: str, target: Release) -> str:
    return (
        f"kept the live passwords, in a copy of release {target.number}; to activate that release with only"
        f" its own passwords, if any, run `dws rollback {site}/ {target.number} --old-passwords`"
    )
