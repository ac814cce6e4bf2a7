"""Finds the password that a page requires. A setting from `dws password` overrides passwords in files."""

from collections.abc import Iterator

from dws.access.basic_auth import AuthFiles, AuthRule, auth_rule_for
from dws.protocol.limits import NAME_MAX_BYTES
from dws.protocol.names import folders_above
from dws.protocol.urls import uncompressed
from dws.tenancy.config import ClusterConfig, PasswordSetting

Protection = PasswordSetting | AuthRule


def protection_of(
    config: ClusterConfig, name: str, auth: AuthFiles, is_preview: bool = False
) -> Protection | None:
    """Return the passwords that a page or folder requires, given the rule files above it, or None."""
    return setting_for(config, name, is_preview) or (auth_rule_for(name, auth) if auth else None)


def setting_for(config: ClusterConfig, name: str, is_preview: bool = False) -> PasswordSetting | None:
    """Return the setting with the longest prefix that covers a page or folder, or None.

    In a preview, a setting for previews takes the place of the ordinary one with the same prefix.
    """
    if settings := config.passwords:
        for prefix in _covering_prefixes(name):
            if found := settings.get((prefix, is_preview)) or settings.get((prefix, False)):
                return found
    return None


def _covering_prefixes(name: str) -> Iterator[str]:
    # The path of a request to an app can be of any length, and many apps ignore a doubled slash.
    path = "".join(f"/{segment}" for segment in name.split("/") if segment)[:NAME_MAX_BYTES]
    yield f"{path}/"
    # `a.html.br` is served at the URL `a`. At the top level, that would extend a bucket's setting beyond it.
    if not name.endswith("/"):
        page = uncompressed(path)
        yield f"{page}/"
        if page.count("/") > 1:
            yield f"{page.removesuffix('.html')}/"
    yield from folders_above(path)
