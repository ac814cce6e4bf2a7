"""What the balancer, and the rebuild that runs before it, asks its shell to do.

What lives here: effects as plain values. What must not: doing them.
"""

from dws.effects import Effect, Purpose
from dws.messages import Record
from dws.stores.interface import Decision, KnownServer, Step
from dws.stores.shared_log import Transaction


class Push(Effect):
    """Put a job frame on the server's PUSH socket."""

    server: int
    frame: bytes


class Ask(Effect):
    """Send a request to the server's ROUTER; the answer or its absence comes back with `tag`."""

    server: int
    message: object
    tag: Purpose
    timeout_s: float


class Connect(Effect):
    """Open a PUSH to the server's jobs endpoint, watched, and a DEALER to its pages endpoint."""

    server: int
    pages_endpoint: str
    jobs_endpoint: str


class Disconnect(Effect):
    """Close both; what is queued on them is lost, and sent again by its owner."""

    server: int


class Persist(Effect):
    """Hand a decision to the writer; `Persisted` comes back, in order, once it is durable."""

    decision: Decision


class Rebuilt(Effect):
    """A rebuild has gathered everything: write this catalog, then start on it.

    epoch: of its first start; decision, starts: at least what any server was told.
    """

    cluster: bytes
    epoch: int
    decision: int
    starts: list[tuple[int, int]]
    servers: list[KnownServer]
    records: list[Record]


# -- of several balancers (succession.py) -----------------------------------------------------


class Transact(Effect):
    """Ask the store that balancers share. What it answers, or that it did not, comes back with `tag`.

    lane: those of one lane are asked one after the other; those of another do not wait for them.
    """

    lane: int
    transaction: Transaction
    tag: Purpose
    timeout_s: float


class Compact(Effect):
    """The shared store may forget what was before this revision. Nobody waits for it."""

    revision: int


class TakeIn(Effect):
    """Make these entries of the log durable in the own catalog; `taken_in` is to be called then."""

    steps: list[Step]


class Lead(Effect):
    """From now on this balancer decides. Its catalog has all that was decided, and this start."""


class Leave(Effect):
    """This life is over: begin anew, from the disk.

    error: a person has to look at it first.
    copy: whether the catalog is to be replaced by another balancer's first.
    """

    text: str
    error: bool = False
    copy: bool = False
