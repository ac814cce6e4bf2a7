"""Compares who can read a site's paths before and after the activation of a release, without I/O."""

from functools import partial

from dws.access.exposure import Guards, guarded_prefix, is_headers_file
from dws.access.password_lines import PasswordFiles, as_headers, sample_paths, with_passwords_of
from dws.access.password_settings import setting_for
from dws.access.site_rules import FILE_MAX_BYTES
from dws.access.visibility import is_public
from dws.protocol.names import folders_above
from dws.protocol.urls import is_rules_file
from dws.tenancy.config import ClusterConfig


class Comparison:
    """The protection that a site loses. It starts with the paths of the rules, which may belong to an app or
    a nested site. `add` compares a file. A password setting overrides the rules, so its paths lose nothing.

    Args:
        outer: The files above the site. `before` and `after` are the site's own.

    Attributes:
        lost: The folders, patterns and files that lose their password. A folder stands for all its files.
        exposed: Those of them that anyone can then read, given the buckets and domains.
        unprotected: The added files that lose their password.
        replaces_password: True if a path has another password afterwards.
    """

    def __init__(
        self, config: ClusterConfig, site: str, outer: PasswordFiles, before: PasswordFiles,
        after: PasswordFiles, *, is_preview: bool = False,
    ) -> None:  # fmt: skip
        self.lost, self.exposed, self.unprotected = set[str](), set[str](), list[str]()
        self.replaces_password = False
        self._config, self._site, self._is_preview = config, site, is_preview
        self._live, self._new = as_headers(before), after
        self._outer, self._before, self._after = Guards(outer), Guards(before), Guards(after)
        samples = {
            guarded_prefix(name).removeprefix(site) + path[1:]
            for name, data in (*self._live.items(), *as_headers(after).items())
            for path in ("/*", *sample_paths(data))
        }
        for path in sorted(samples, key=len):
            self._compare(path, path)

    @property
    def changes_password(self) -> bool:
        return bool(self.lost) or self.replaces_password

    def add(self, path: str, old_path: str = "") -> None:
        """Compare a file of the new release. `old_path` is its previous path, if it was renamed."""
        if self._compare(path, old_path or path):
            self.unprotected.append(path)

    def with_live_passwords(self) -> dict[str, bytes]:
        """Return the `_headers` files to write into the new version, so that the passwords stay as they are.

        A path that has no password now gets that of the new version. Invalid rules are not copied.
        """

        def is_valid(folder: str, path: str) -> bool:
            return not ((rule := self._before.rule_for(folder + path)) and rule.error)

        def is_replaced(folder: str, path: str) -> bool:
            return self._before.rule_for(folder + path) is not None and is_valid(folder, path)

        changed = {}
        for name in filter(is_headers_file, {*self._live, *self._new}):
            folder, old, live = guarded_prefix(name)[:-1], self._new.get(name, b""), self._live.get(name, b"")
            new = with_passwords_of(old, live, partial(is_replaced, folder), partial(is_valid, folder))
            # Only the start of a file that is too large was read. Such a file blocks its pages.
            if new != old and len(old) <= FILE_MAX_BYTES:
                changed[name] = new
        return changed

    def _compare(self, path: str, old_path: str) -> bool:
        """Record what changes for a path, and return True if it loses its password."""
        config, name, old_name = self._config, self._site + path, self._site + old_path
        own = self._before.rule_for(old_name)
        if not (own or self._outer.rule_for(old_name) or setting_for(config, old_name)):
            return False
        if setting_for(config, name, self._is_preview):
            return False
        if new := self._after.rule_for(name) or self._outer.rule_for(name):
            self.replaces_password |= own is not None and new != own and not (own.error or new.error)
            return False
        for found in (self.lost, self.exposed) if is_public(config, name) else (self.lost,):
            if found.isdisjoint(folder[:-1] or "/" for folder in folders_above(old_path)):
                found.add(old_path.removesuffix("/*") or "/")
        return True


def is_unprotected(config: ClusterConfig, guards: Guards, name: str) -> bool:
    """Return True if anyone can read a page, without a key or a password."""
    is_guarded = guards.rule_for(name) or guards.hiding_state(name) or setting_for(config, name)
    return not (is_guarded or is_rules_file(name)) and is_public(config, name)
