"""Asks the access policy about the names in an API request, and turns its denials into HTTP errors."""

from msgspec import Struct

from dws.access.policy import decide, decide_release, decide_right, has_ended, may_see_version
from dws.access.principal import Action, Principal
from dws.errors import BadName, NotFound
from dws.protocol.names import check_path, checked_site, format_version
from dws.protocol.releases import Release
from dws.tenancy.config import ClusterConfig
from dws.tenancy.history import folder_of
from dws.tenancy.records import ROOT, Setting, page_of
from dws.tenancy.records.restrictions import Right
from dws.web.server.headers import HttpError


class Caller(Struct, frozen=True):
    """The sender of one API request, and the cluster's configuration when the request began.

    The checks of files, folders and sites also raise BadName for an invalid or internal name.
    """

    config: ClusterConfig
    principal: Principal

    @property
    def author(self) -> str:
        return self.principal.author

    def may(self, action: Action, name: str = ROOT) -> bool:
        return not decide(self.principal, action, name, self.config)

    def folders(self, *actions: Action) -> list[str]:
        """Return the outermost folders in which the caller may do any of the actions."""
        granted = self.principal.folders(*actions)
        return [it for it in granted if not has_ended(self.principal, it, self.config)]

    def declaration(self, record: Setting | None) -> dict[str, object]:
        """Return the JSON field with the name of the file that declares a record, if a file does."""
        file = record and self.config.declared_by.get(page_of(record))
        return {"declared_by": file} if file else {}

    def may_see_version(self, name: str, version: int) -> bool:
        """Return False for a version that a removed bucket left. 0 stands for no kept version."""
        return not version or may_see_version(self.principal, name, version, self.config)

    def has_right(self, right: Right, name: str) -> bool:
        return not decide_right(self.principal, right, name)

    def check_history(self, name: str) -> None:
        if denial := decide_right(self.principal, Right.HISTORY, name):
            raise HttpError(403, denial.text)

    def check_version(self, name: str, version: int) -> None:
        if not self.may_see_version(name, version):
            raise NotFound(f"no such version of {name}: {format_version(version)}")

    def check(self, action: Action, name: str = ROOT) -> None:
        if denial := decide(self.principal, action, name, self.config):
            raise HttpError(403, denial.text, reason=denial.logged)

    def check_file(self, name: str, action: Action = Action.READ) -> None:
        check_path("", name)
        self.check(action, name)

    def check_folder(self, path: str, action: Action = Action.LIST) -> None:
        if not path.endswith("/"):
            raise BadName(f"the folder {path[:80]!r} must end with a slash")
        if path != ROOT:
            check_path("", path[:-1])
        self.check(action, path)

    def may_read_release(self, site: str, release: Release, path: str = "") -> bool:
        """Return True if the caller may list a release or, given a path such as `/a.css`, read that file."""
        return not decide_release(self.principal, site, release, path, self.config)

    def check_release(self, site: str, release: Release, path: str = "") -> None:
        if denial := decide_release(self.principal, site, release, path, self.config):
            raise HttpError(403, denial.text, reason=denial.logged)

    def checked_site(self, text: str, action: Action = Action.READ) -> str:
        """Return a site's prefix with a trailing slash. Whoever may deploy a site may also see it."""
        site = f"{checked_site(text)}/"
        if not self.may(Action.DEPLOY, site):
            self.check(action, site)
        return site


def owner_of(principal: Principal, name: str = ROOT) -> str:
    """Return the bucket whose share of the console's limits a caller uses.

    That is the first one granted, so that more keys or grants add no share. A caller with a grant for the
    whole cluster acts for the bucket of the page `name`.
    """
    first = next(iter(principal.folders(Action.READ, Action.DEPLOY)), ROOT)
    return folder_of(name if first == ROOT else first)
