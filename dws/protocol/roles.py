"""Authorization roles, and the role that each message requires in a cluster with authentication."""

from typing import Any, Final

from dws.protocol.messages import (
    ABSENT,
    Abort,
    Action,
    AppBeat,
    AppHello,
    Apps,
    AppTalk,
    Assemble,
    Await,
    Beat,
    Changes,
    ClaimVersions,
    Commit,
    CommitFile,
    ConfirmFolder,
    Copy,
    CopyFailed,
    Digests,
    Doubt,
    Drain,
    Drop,
    Erase,
    Fetch,
    Follow,
    Forget,
    ForgetFrontEnd,
    FrontEndBeat,
    Hello,
    Hold,
    List,
    Locate,
    Manifest,
    NodeStats,
    Pause,
    Ping,
    Reach,
    Read,
    ReadCatalog,
    ReadSnapshot,
    Rebalance,
    Redeem,
    Relay,
    Relayed,
    Remove,
    Reserve,
    Resume,
    Revise,
    Stage,
    Stat,
    Status,
    Stored,
    Sums,
    Unstage,
    Usage,
    Verify,
    Versions,
    Visits,
    Why,
    Wipe,
)
from dws.protocol.names import AUDIT_PREFIX
from dws.protocol.namespace import SYSTEM, Kind, kind_of

READ: Final = "read"
WRITE: Final = "write"
ADMIN: Final = "admin"
NODE: Final = "node"
#: The roles that a client key can have. Only the cluster key file grants the node role.
CLIENT_ROLES: Final = (READ, WRITE, ADMIN)
#: All roles, from least to most privileged. Each role includes the permissions of the roles before it.
ROLES: Final = (*CLIENT_ROLES, NODE)

#: The minimum role for each request type. Add every new request here, or nobody will be allowed to send it.
TAKES: Final[dict[type[Any], str]] = {
    # to the balancer
    Locate: READ, Apps: READ, List: READ, Stat: READ, Why: READ, Status: READ, Usage: READ,
    Versions: READ, ReadSnapshot: READ,
    ClaimVersions: READ,  # a claim yields to uploads that need its space
    Relay: READ,  # the leader checks the wrapped request separately
    Reserve: WRITE, Await: WRITE, Abort: WRITE, Remove: WRITE, Revise: WRITE,
    Drain: ADMIN, Pause: ADMIN, Resume: ADMIN, Forget: ADMIN, Rebalance: ADMIN, Erase: ADMIN,
    ForgetFrontEnd: ADMIN, ConfirmFolder: ADMIN,
    Hello: NODE, Stored: NODE, CopyFailed: NODE, ReadCatalog: NODE, Follow: NODE, Beat: NODE,
    AppHello: NODE, AppBeat: NODE, FrontEndBeat: NODE, Relayed: NODE,
    Hold: NODE,  # a lease holder can delay writes
    Redeem: NODE,  # it carries the reports of web servers
    # to an app
    AppTalk: NODE,
    # to both
    Ping: READ, NodeStats: READ,
    # to a web server
    Fetch: READ, Read: READ, Digests: READ, Doubt: READ,
    Stage: WRITE, Assemble: WRITE, Commit: WRITE, Unstage: WRITE,
    Sums: NODE, Manifest: NODE, Changes: NODE, Verify: NODE, Visits: NODE, Copy: NODE, Drop: NODE,
    Reach: NODE, Wipe: NODE, CommitFile: NODE,
}  # fmt: skip

#: The message types that each role may send.
ALLOWED: Final[dict[str, frozenset[type[Any]]]] = {
    role: frozenset(kind for kind, required in TAKES.items() if ROLES.index(required) <= ROLES.index(role))
    for role in ROLES
}


def admin_only_change(message: object) -> str | None:
    """Return what this write does that only admins and nodes may, such as "purging /a", or None."""
    if type(message) is not Revise:
        page = admin_only_page(message)
        return page and f"changing {page}"
    if message.bypass_governance:
        return "bypassing governance retention"
    for step in message.steps:
        if step.action is Action.PURGE:
            return f"purging a version of {step.name}"
        if step.action is Action.DISCARD:
            return "accepting the loss of files"
        if step.action is Action.IDENTIFY:
            return f"changing a version id of {step.name}"
        if step.action is Action.HOLD and not step.lock.legal_hold:
            return f"releasing the legal hold of {step.name}"
    return None


def admin_only_page(message: object) -> str | None:
    """Return a page that this write changes although only admins and nodes may, or None if there is none.

    Other writers may add entries to the audit log, but cannot replace or remove any.
    """
    if type(message) is Reserve:
        names = [
            it.name for it in message.pages if it.condition != ABSENT or not it.name.startswith(AUDIT_PREFIX)
        ]
    elif type(message) is Commit:
        # A rebuild of the catalog would adopt a page that was only written to a web server.
        names = [page.name for page in message.pages if not page.name.startswith(AUDIT_PREFIX)]
    elif type(message) is Remove:
        # A program may remove all that it lists below `/`. The balancer then skips the configuration.
        names = [it.name for it in message.pages if message.with_config or kind_of(it.name) is Kind.LOG]
    else:
        return None
    return next((name for name in names if kind_of(name) in SYSTEM), None)
