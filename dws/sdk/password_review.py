"""Checks that a new password covers its intended URLs, and that a changed domain keeps its passwords."""

import re
import time
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from os.path import commonprefix
from typing import Final

from msgspec.structs import replace

from dws.access.basic_auth import password_files_for
from dws.access.guard_files import can_protect
from dws.access.password_lines import password_folders, second_password_hazards, under_two_passwords
from dws.access.password_settings import setting_for
from dws.access.site_rules import FILE_MAX_BYTES
from dws.access.visibility import published_at, visibility
from dws.errors import ErrorReason, IntegrityError, NotFound, Unavailable
from dws.hazards import ALLOW_PUBLIC, Hazard, exposure
from dws.protocol.messages import ANY
from dws.protocol.names import folders_above
from dws.sdk.audited import RecordWrite, write_records
from dws.sdk.calls import ClientCalls
from dws.sdk.publication import served_files
from dws.tenancy.audit import AuditEntry
from dws.tenancy.config import DEFAULTS, ClusterConfig, PasswordSetting, is_in_site, top_folder
from dws.tenancy.passwords import is_folder_prefix, overlap, password_prefix, shown_prefix
from dws.tenancy.proxies import covers_proxy, host_and_path, served_prefix
from dws.tenancy.records import ROOT, Domain, SitePassword, page_of

#: The most rule files of one folder that a review reads.
_RULE_FILES_MAX: Final = 1_000

#: The content of rule files, by name. None means unreadable.
RuleFiles = Mapping[str, bytes | None]
_ScopesByHost = dict[str, list[tuple[str, bool]]]


async def covers_anything(client: ClientCalls, config: ClusterConfig, prefix: str) -> bool:
    """Return False if a password for a prefix would cover no file, no app and no proxy."""
    apps = await client.internal.app_paths("")
    if covers_proxy(config, prefix) or any(overlap(prefix, it) for it in apps):
        return True
    if not is_folder_prefix(prefix):
        return False
    if (await client.listing(prefix, limit=1)).records:
        return True
    # The prefix may name a file, so its parent folder is searched.
    served = await served_files(client, prefix[:-1].rpartition("/")[0] + "/")
    return bool(served.unlisted) or prefix in _prefixes_of(served.files)


def _prefixes_of(names: Iterable[str]) -> set[str]:
    pages = (it for name in names for it in (name, name.removesuffix(".html")))
    return {it for page in pages for it in folders_above(f"{page}/")}


async def meant_prefix(client: ClientCalls, config: ClusterConfig, prefix: str) -> str:
    """Return the folder or host name of which a prefix that covers nothing is a typo, or else the prefix."""
    if await covers_anything(client, config, prefix):
        return prefix
    known = {f"/{it}/" for it in (*config.buckets, *config.domains)}
    known.update((await client.listing(ROOT, delimiter="/")).folders)
    meant = ROOT
    for depth, segment in enumerate(prefix.split("/")[1:-1]):
        if (meant := f"{meant}{segment}/") not in known:
            meant = min((it for it in known if is_typo(it, meant)), default=meant)
        if not depth:
            known = _prefixes_of((await served_files(client, meant)).files)
    return meant


def is_typo(first: str, second: str) -> bool:
    """Return True if two names differ only in letter case, or by one wrong, extra or swapped character.

    Names of a series, such as `shop` and `shop2` or `client-a` and `client-b`, are no typos.
    """
    names = [first.lower(), second.lower()]
    if len({tuple(re.findall(r"\d+|\b\w\b|/", it)) for it in names}) > 1:
        return False
    for _ in ("start", "end"):
        names = [it.removeprefix(commonprefix(names))[::-1] for it in names]  # noqa: RUF071 (not paths)
    return max(map(len, names)) <= 1 or (len(names[0]) == 2 and names[0] == names[1][::-1])


async def new_password_hazards(
    client: ClientCalls, config: ClusterConfig, prefix: str, meant: str, previews: bool
) -> list[Hazard]:
    """Return the hazards of a folder's first password. `meant` is the result of `meant_prefix`."""
    # If the similar folder already has a password, a typo exposes nothing, so the name is accepted.
    is_mistaken = meant != prefix and (meant, previews) not in config.passwords
    host, path = host_and_path(meant[1:], config)
    if (domain := host and config.domain_of(host)) and not await _is_folder(client, config, meant):
        is_mistaken, meant = True, served_prefix(config, domain.host, path) or "the site's folder"
    if is_mistaken:
        text = f"a password for {prefix} would protect nothing"
        return [Hazard(ErrorReason.NO_EFFECT, text, (), f"set it for {shown_prefix(meant)}", ALLOW_PUBLIC)]
    if previews:
        return []
    after = config.changed(passwords={**config.passwords, (prefix, False): PasswordSetting(prefix)})
    return await doubling_hazards(client, config, after, prefix)


async def doubling_hazards(
    client: ClientCalls, before: ClusterConfig, after: ClusterConfig, prefix: str
) -> list[Hazard]:
    """Return a hazard if a change of a folder's setting makes visitors need a file's password as well."""
    _, files = await served_rules(client, before, prefix)
    return second_password_hazards(under_two_passwords(after, files) - under_two_passwords(before, files))


async def apply_addressed_passwords(client: ClientCalls, by: str) -> None:
    """Apply the passwords that dws 0.7.0 stored for a folder although they were given by address."""
    config = await client.internal.config()
    changes = await _addressed_passwords(client, config, _scopes_by_host(config))
    # Do not write during a recovery, because newer versions of these records may not be back yet.
    if changes and not (await client.status()).closed:
        entry = AuditEntry(time.time(), by, "password set", shown_prefix(changes[0].prefix), "by address")
        await write_records(client, [RecordWrite.of(it, ANY) for it in changes], entry)


@lru_cache(1)
def _scopes_by_host(config: ClusterConfig) -> _ScopesByHost:
    """Return the scopes of the passwords by the host name that their folder could be mistaken for."""
    found: _ScopesByHost = {}
    for scope in config.passwords:
        # Parsing a host name is slow, so an ASCII name is only normalized.
        name = top_folder(scope[0])
        host = name.lower().removesuffix(".") if name.isascii() else host_and_path(f"http://{name}")[0]
        found.setdefault(host, []).append(scope)
    return found


async def _addressed_passwords(
    client: ClientCalls, config: ClusterConfig, by_host: _ScopesByHost, proxy_host: str = ""
) -> list[SitePassword]:
    """Return the changes that move each password from the unused folder `/HOST/PATH/` to that address.

    `proxy_host`, a new domain without a folder, gets a copy even if the folder of its name is in use.
    """
    changes: list[SitePassword] = []
    for prefix, previews in sorted(
        it for name in by_host.keys() & config.domains_by_name for it in by_host[name]
    ):
        setting = config.passwords[prefix, previews]
        host, path = host_and_path(prefix[1:], config)
        target = served_prefix(config, host, path)
        if not (target and setting.users) or (target, previews) in config.passwords:
            continue
        if previews and not is_folder_prefix(target):
            continue
        if not await _is_folder(client, config, prefix):
            copies = _copies(config, setting, target)
            # A removed record means that the password was applied there before, and has been ended since.
            olds = (config.records.get(page_of(it)) for it in copies)
            if not any(isinstance(it, SitePassword) and it.removed_at > _set_at(setting) for it in olds):
                # A name without a dot may just as well be that of a future folder, which must stay protected.
                changes += copies + (_removals(setting) if "." in host else [])
        elif host == proxy_host and not setting_for(config, target):
            changes += _copies(config, setting, target)
    return changes


async def _is_folder(client: ClientCalls, config: ClusterConfig, prefix: str) -> bool:
    """Return True if a prefix's top-level folder is in use, so that its name is no mistaken address."""
    name = top_folder(prefix)
    grants = (it for key in config.keys.values() for each in key.grants.values() for it in each)
    is_named = name in config.buckets or name in config.domains_by_folder or name in map(top_folder, grants)
    return is_named or await client.internal.is_folder(name)


async def follow_domain(
    client: ClientCalls, config: ClusterConfig, new: Domain, release: RuleFiles | None = None
) -> tuple[list[SitePassword], list[Hazard]]:
    """Return the passwords that keep a domain's URLs protected, and a hazard if ended ones would return.

    Args:
        release: The names that a deploy is about to publish there, with its rule files' content.
    """
    if not config.passwords:
        return [], []
    old, by_host, config = config.records.get(page_of(new)), _scopes_by_host(config), config.with_records(new)
    changes = await _addressed_passwords(client, config, by_host, "" if new.prefix else new.host)
    if not isinstance(old, Domain) or old.prefix == new.prefix:
        return changes, []
    if not all(it.prefix or it.is_for_proxies for it in (old, new)):
        return changes, []
    if config.buckets.get(top_folder(old.prefix), DEFAULTS).removed_at:
        return changes, []
    _, old_files = await served_rules(client, config, old.prefix)
    names, new_files = await served_rules(client, config, new.prefix, release)
    move = _DomainMove(config, old, new, names, changes)
    move.carry_passwords(old_files, new_files)
    return move.changes, move.hazards()


class _DomainMove:
    """Lets the passwords of a domain's old target follow it. `names` are the files of the new target."""

    def __init__(
        self, config: ClusterConfig, old: Domain, new: Domain, names: Iterable[str],
        changes: list[SitePassword],
    ) -> None:  # fmt: skip
        self.changes = changes
        self._config, self._after = config, config.with_records(*changes)
        self._old, self._new, self._names = old, new, names
        self._source, self._target = password_prefix(old, ""), password_prefix(new, "")

    def carry_passwords(self, old_files: RuleFiles, new_files: RuleFiles) -> None:
        """Copy each password setting that can follow the domain. The review of guards finds the others."""
        source, target = self._source, self._target
        moved_folders = {target + it.removeprefix(source) for it in password_folders(old_files)}
        new_folders = password_folders(new_files) - moved_folders
        for (path, previews), setting in _settings_around(self._config, source).items():
            prefix, own = target + path, self._after.passwords.get((target + path, previews))
            if (previews and not self._new.prefix) or setting_for(self._after, prefix, previews) is setting:
                continue
            # A copy must not take the place of the passwords in the new folder's own rule files.
            if self._may_replace(own, setting) if own else not any(overlap(prefix, it) for it in new_folders):
                if previews or not self._has_other_address(prefix):
                    self._copy(setting, own, prefix, previews)

    def hazards(self) -> list[Hazard]:
        """Return a hazard if the new folder has passwords that the domain has had, and has ended since."""
        target = shown_prefix(self._target)
        new = _settings_around(self._after, self._target)
        paths = sorted(f"/{it[0]}" for it in new if self._may_be_revoked(new[it], *it))
        text = f"{self._new.host} would accept other passwords, those of {target}, for"
        return [exposure(text, "", paths)] if paths else []

    def _may_replace(self, own: PasswordSetting, setting: PasswordSetting) -> bool:
        # If the old domain was removed, its passwords must not replace newer ones of the new target.
        return bool(own.users) and not (self._old.removed_at and _set_at(own) > _set_at(setting))

    def _has_other_address(self, prefix: str) -> bool:
        """Return True if a password for a prefix would also close files that visitors reach another way."""
        config, new = self._config, self._new
        return bool(new.prefix) and (
            new.prefix == ROOT
            or any(it != new.host for it in published_at(config, prefix))
            or any(it.startswith(prefix) and visibility(config, it).is_open for it in self._names)
        )

    def _copy(
        self, setting: PasswordSetting, own: PasswordSetting | None, prefix: str, previews: bool
    ) -> None:
        if own:
            self.changes += (it for it in _removals(own) if it.user not in setting.users)
        self.changes += _copies(self._config, setting, prefix)
        if not self._old.prefix:
            self.changes += _removals(setting)
        self._after = self._config.with_records(*self.changes)

    def _may_be_revoked(self, own: PasswordSetting, path: str, previews: bool) -> bool:
        """Return True if a password of the new folder may be a copy that has been replaced."""
        config, prefix = self._config, self._source + path
        before = setting_for(config, prefix, previews)
        had_one = before or any(page_of(it) in config.records for it in _copies(config, own, prefix))
        return bool(had_one) and _logins(before) != _logins(own)


def _logins(setting: PasswordSetting | None) -> dict[str, bytes]:
    return {user: it.scrypt for user, it in setting.users.items()} if setting else {}


def _set_at(setting: PasswordSetting) -> float:
    return max((it.set_at for it in setting.users.values()), default=0.0)


def _settings_around(config: ClusterConfig, root: str) -> dict[tuple[str, bool], PasswordSetting]:
    """Return the settings in and above `root`, by their paths below it and their `previews` flags."""
    keys = [it for it in config.password_scopes if overlap(it[0], root)]
    if root == ROOT:  # such a domain serves no customer's bucket, and no other domain's proxies
        keys = [it for it in keys if is_folder_prefix(it[0]) and not config.bucket(top_folder(it[0]))]
    # Every prefix at or above `root` maps to "". The longest is sorted last, so its setting wins.
    return {(it[len(root) :], previews): config.passwords[it, previews] for it, previews in keys}


async def served_rules(
    client: ClientCalls, config: ClusterConfig, prefix: str, release: RuleFiles | None = None
) -> tuple[Collection[str], dict[str, bytes | None]]:
    """Return the file names below a prefix, and the content of its rule files (None if unreadable)."""
    if not prefix:
        return (), {}
    served = await served_files(client, prefix, is_deploying=release is not None)
    pages = {it: file for it, file in served.files.items() if can_protect(it)}
    for name in password_files_for(prefix[:-1]) if prefix != ROOT else ():
        pages |= (await served_files(client, name)).files
    # A rule file applies if it is part of a deployed release, or if its bucket is a site.
    names = (it for it in pages if pages[it].page != it or is_in_site(config.buckets, it))
    files: dict[str, bytes | None] = dict.fromkeys(names)
    for name in sorted(files, key=len)[:_RULE_FILES_MAX]:
        with suppress(IntegrityError, NotFound, Unavailable):
            files[name] = await client.get(pages[name].page, end=FILE_MAX_BYTES + 1)
    new = release or {}
    files = {it: new[it] for it in new if can_protect(it)} | files
    return served.files.keys() | new.keys(), {f"{prefix}_headers": None} | files if served.unlisted else files


def password_time(config: ClusterConfig, prefix: str) -> float:
    """Return the time for a new password. A slow clock must not date it before its bucket was reused."""
    return max(time.time(), config.buckets.get(top_folder(prefix), DEFAULTS).grants_since)


def _copies(config: ClusterConfig, setting: PasswordSetting, prefix: str) -> list[SitePassword]:
    return [replace(it, prefix=prefix, set_at=password_time(config, prefix)) for it in setting.users.values()]


def _removals(setting: PasswordSetting) -> list[SitePassword]:
    now = time.time()
    return [SitePassword(it.prefix, it.user, it.previews, removed_at=now) for it in setting.users.values()]
