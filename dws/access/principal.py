"""The sender of a request, the actions that it can attempt, and the prefixes that it was granted for each."""

from enum import Enum, auto
from functools import lru_cache
from math import inf
from typing import Self

from msgspec import Struct

from dws.protocol.names import RESERVED_PREFIX
from dws.protocol.releases import DEPLOY
from dws.tenancy.config import ClusterConfig
from dws.tenancy.records import ROOT, AccessKey, Grant


class Action(Enum):
    """Something that a request can do. Each value completes the phrase "may not … NAME"."""

    READ = "read"
    LIST = "list"
    WRITE = "write"
    DELETE = "delete"
    DEPLOY = "deploy"
    LOCK = "lock"
    LOCK_FOR_COMPLIANCE = "use compliance mode for"
    CONFIGURE = "create, configure or delete"
    CHANGE_VISIBILITY = "change who can read"
    CHANGE_PASSWORD = "change the passwords of"
    MAKE_PRIVATE = "end public access to"
    ENABLE_LOCK = "turn on Object Lock in"
    DELETE_BUCKET = "delete the bucket"
    UNLOCK = "weaken or release a lock of"
    ADMINISTER = "administer"


class FrontEnd(Enum):
    HTTP = auto()
    S3 = auto()
    CONSOLE = auto()


class Principal(Struct, frozen=True):
    """The sender of a request. By default, it is anonymous.

    Attributes:
        grant: What its verified credential allows, apart from an `objects` grant.
        key: Its named access key. A stateless credential from `dws token` has only a `grant`.
        is_keyless: True in a cluster without keys, which cannot verify anyone.
        author: Its name in the audit log.
    """

    front_end: FrontEnd
    grant: Grant | None = None
    key: AccessKey | None = None
    is_keyless: bool = False
    author: str = ""

    @classmethod
    def of_key(cls, front_end: FrontEnd, key: AccessKey) -> Self:
        write = (ROOT,) if key.admin else (*key.write, *(DEPLOY + prefix for prefix in key.deploy))
        grant = Grant(write, key.read, key.expires_at or inf, key.created_at)
        return cls(front_end, grant, key, author=key.author)

    @property
    def is_anonymous(self) -> bool:
        return self.grant is None and not self.is_keyless

    @property
    def is_admin(self) -> bool:
        return self.is_keyless or (self.key is not None and self.key.admin)

    @property
    def expires_at(self) -> float:
        return self.grant.until if self.grant else inf

    @property
    def issued_at(self) -> float:
        return self.grant.issued_at if self.grant else inf

    def prefixes(self, action: Action) -> tuple[str, ...]:
        """Return the prefixes that were granted for an action. The policy has further conditions."""
        if self.grant is None:
            return (ROOT,) if self.is_keyless else ()
        write, objects = self.grant.write, self.key.objects if self.key else ()
        if action in (Action.READ, Action.LIST):
            return write + objects + self.grant.read
        if action is not Action.DEPLOY:
            return write + objects if action in (Action.WRITE, Action.DELETE) else write
        # A deploy grant is the right to write to the URL that accepts the site's deploys.
        if f"{DEPLOY}/".startswith(write):
            return (ROOT,)
        return tuple(it.removeprefix(DEPLOY) for it in write if it.startswith(f"{DEPLOY}/"))

    def folders(self, *actions: Action) -> list[str]:
        """Return the outermost folders that were granted for any of the actions."""
        found: list[str] = []
        for prefix in sorted(prefix for action in actions for prefix in self.prefixes(action)):
            if not prefix.startswith((RESERVED_PREFIX, *found)):
                found.append(prefix)
        return found

    def has_grant_in(self, bucket: str, *actions: Action) -> bool:
        """Return True if a grant names this bucket in particular, or a folder in it."""
        return any(it.startswith(f"/{bucket}/") for action in actions for it in self.prefixes(action))


@lru_cache(1)
def deployable_sites(config: ClusterConfig) -> frozenset[str]:
    """Return the prefixes that the deploy grant of any access key names, except the root."""
    return frozenset(prefix for key in config.keys.values() for prefix in key.deploy) - {ROOT}
