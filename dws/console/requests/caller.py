"""The sender of an API request, and what its access key allows.

The grants are those of the HTTP gateway (dws/gateway/auth/access.py). Each check also validates the name, and
rejects the internal pages of the cluster and of releases. Checks raise HttpError or BadName.
"""

from math import inf
from typing import Final

from msgspec import Struct

from dws.errors import BadName
from dws.gateway.auth.access import Credential, check_grant
from dws.gateway.auth.permission import HttpError
from dws.protocol.names import RESERVED_PREFIX, SITE_DEPTH_MAX, check_path, checked_site
from dws.protocol.releases import DEPLOY
from dws.tenancy.records import ROOT, AccessKey, Grant


class Caller(Struct, frozen=True):
    credential: Credential

    @property
    def key(self) -> AccessKey | None:
        """The caller's access key, or None on a cluster without keys."""
        return self.credential.key

    @property
    def is_admin(self) -> bool:
        return self.key is None or self.key.admin

    @property
    def author(self) -> str:
        """The caller's name in the audit log."""
        return self.key.author if self.key else "console"

    @property
    def folders(self) -> list[str]:
        """The outermost folders that the caller may read."""
        grant = self.credential.grant
        return _outermost((*grant.read, *grant.write))

    @property
    def deploy_folders(self) -> list[str]:
        """The outermost folders whose sites the caller may deploy."""
        return [ROOT] if self.key is None or self.may_deploy(ROOT) else _outermost(self.key.deploy)

    @property
    def site_folders(self) -> list[str]:
        """The outermost folders whose sites the caller may see."""
        folders = _outermost((*self.folders, *self.deploy_folders))
        return [folder for folder in folders if folder[:-1].count("/") <= SITE_DEPTH_MAX]

    def may_write(self, name: str) -> bool:
        return self.credential.grant.may_write(name)

    def may_deploy(self, site: str) -> bool:
        """`site` is a prefix with a trailing slash."""
        return self.may_write(DEPLOY + site)

    def check_admin(self) -> None:
        if not self.is_admin:
            raise HttpError(403, "this needs an access key that was created with --admin")

    def check_file(self, name: str, *, writes: bool = False) -> None:
        check_path("", name)
        self._check(name, writes)

    def check_folder(self, path: str, *, writes: bool = False) -> None:
        if not path.endswith("/"):
            raise BadName(f"the folder {path[:80]!r} must end with a slash")
        if path != ROOT:
            check_path("", path[:-1])
        self._check(path, writes)

    def checked_site(self, text: str, *, deploys: bool = False) -> str:
        """Return a site's prefix with a trailing slash. A read or deploy grant lets the caller see a site."""
        site = f"{checked_site(text)}/"
        if not self.may_deploy(site):
            self._check(DEPLOY + site if deploys else site, deploys)
        return site

    def _check(self, name: str, writes: bool) -> None:
        if refusal := check_grant(self.credential, writes, [name]):
            raise HttpError(refusal.status, refusal.text)


#: The caller on a cluster without keys, where anyone on this host may do anything.
LOCAL_USER: Final = Caller(Credential(Grant((ROOT,), (), inf)))


def _outermost(prefixes: tuple[str, ...]) -> list[str]:
    found: list[str] = []
    for prefix in sorted(prefixes):
        if not prefix.startswith((RESERVED_PREFIX, *found)):
            found.append(prefix)
    return found
