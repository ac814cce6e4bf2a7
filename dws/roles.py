"""Which role may send which message, in a cluster that has keys.

What lives here: the roles, and the one table of what each message takes. What must not: keys, and how a
sender is known.
"""

from typing import Any, Final, get_args

from dws import messages
from dws.messages import (
    Abort,
    AppBeat,
    AppHello,
    Apps,
    AppTalk,
    Assemble,
    Await,
    Beat,
    Changes,
    Commit,
    Copy,
    CopyFailed,
    Digests,
    Doubt,
    Drain,
    Drop,
    Fetch,
    Forget,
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
    Rebalance,
    Relay,
    Relayed,
    Remove,
    Reserve,
    Resume,
    Stage,
    Stat,
    Status,
    Stored,
    Sums,
    Unstage,
    Verify,
    Visits,
    Why,
)

READ: Final = "read"
WRITE: Final = "write"
ADMIN: Final = "admin"
NODE: Final = "node"
#: Those that a client can have. Nodes have the file.
CLIENT_ROLES: Final = (READ, WRITE, ADMIN)
#: Each may do what those before it may.
ROLES: Final = (*CLIENT_ROLES, NODE)

#: Whoever adds a request says here what it takes; without a line nobody may send it.
TAKES: Final[dict[type[Any], str]] = {
    # to the balancer
    Locate: READ, Apps: READ, List: READ, Stat: READ, Why: READ, Status: READ,
    Relay: READ,  # what is in it takes what it always takes, at the balancer that answers
    Reserve: WRITE, Await: WRITE, Abort: WRITE, Remove: WRITE,
    Drain: ADMIN, Pause: ADMIN, Resume: ADMIN, Forget: ADMIN, Rebalance: ADMIN,
    Hello: NODE, Stored: NODE, CopyFailed: NODE, ReadCatalog: NODE, Beat: NODE,
    AppHello: NODE, AppBeat: NODE, Relayed: NODE,
    Hold: NODE,  # a holder can make writers wait
    # to an app
    AppTalk: NODE,
    # to both
    Ping: READ, NodeStats: READ,
    # to a web server
    Fetch: READ, Read: READ, Digests: READ, Doubt: READ,
    Stage: WRITE, Assemble: WRITE, Commit: WRITE, Unstage: WRITE,
    Sums: NODE, Manifest: NODE, Changes: NODE, Verify: NODE, Visits: NODE, Copy: NODE, Drop: NODE,
    Reach: NODE,
}  # fmt: skip

#: The messages that a role may send.
ALLOWED: Final[dict[str, frozenset[type[Any]]]] = {
    role: frozenset(kind for kind, taken in TAKES.items() if ROLES.index(taken) <= ROLES.index(role))
    for role in ROLES
}


def requests() -> set[type[Any]]:
    """Every message that is sent to a node unasked."""
    kinds = (messages.ClientRequest, messages.ServerRequest, messages.PageRequest, messages.Job)
    return {each for kind in kinds for each in get_args(kind)} | {Beat, AppBeat, AppTalk}
