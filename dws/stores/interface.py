"""The interfaces of the page store and the catalog store, and the operations that they accept.

tests/stores/test_catalog_contract.py and test_page_store_contract.py check every engine against them.

Three threads use a page store. The socket loop calls the read methods, which never wait for an fsync. One
writer thread calls `commit`, and one checker thread verifies stored pages.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple, Protocol

from msgspec import Struct, field

from dws.messages import Change, Dropped, Record


class Identity(Struct, frozen=True):
    """A web server's durable ids, and the latest balancer start and decision number that it knows of."""

    server: bytes  # 16 random bytes, generated when the store is created
    incarnation: int  # start counter << 32 | nonce, incremented and fsynced at each open
    cluster: bytes = b""  # empty until the server first registers with a balancer
    start_epoch: int = 0
    start_nonce: int = 0
    decision: int = 0


class Blob(Struct):
    """A page to store: its record, and either its content (`data`) or a staged file's handle (`staged`)."""

    record: Record
    data: bytes | memoryview | None = None
    staged: int = 0
    digest_list: bytes = b""


# -- page store operations, executed by the writer thread --------------------------------


class StoreBatch(Struct):
    """An operation that stores all blobs in one transaction, as one change. It fails with Stale unless the
    store still has this incarnation and start epoch, so that a delayed write is never applied."""

    blobs: list[Blob]
    incarnation: int
    epoch: int
    decision: int = 0


class DropRecords(Struct):
    """An operation that deletes records in one transaction, as one change. Unknown records are skipped."""

    records: list[Dropped]
    incarnation: int
    epoch: int
    decision: int = 0


class Remember(Struct):
    """An operation that persists the cluster id, start and decision number last received from a balancer."""

    cluster: bytes
    start_epoch: int
    start_nonce: int
    decision: int


class WriteStaged(Struct):
    """An operation that writes at `offset` of a staged file, creating the file if needed. Not yet durable."""

    handle: int
    offset: int
    data: bytes | memoryview


class LinkStaged(Struct):
    """An operation that verifies part of a page file and, after the last part, hard-links it as the read-only
    staged file `handle`. It fails if the part is not GOOD or the link cannot be created."""

    handle: int
    part: "Part"
    is_last: bool


class DiscardStaged(Struct):
    """An operation that deletes staged files. Unknown handles are skipped."""

    handles: list[int]


class Damaged(Struct):
    """A page that failed verification, with the index of the bad chunk and the reason."""

    name: str
    version: int
    chunk: int
    reason: str


class SetAside(Struct):
    """An operation that quarantines damaged pages and removes their records, as one change.

    Each bad chunk is verified once more first. A page that passes this check stays in the store.
    """

    pages: list[Damaged]


class KeepCursor(Struct):
    """An operation that durably saves the scrubber's position. It adds nothing to the change log."""

    cursor: bytes = field(name="place")  # recordings use the old field name


PageStoreOp = (
    StoreBatch | DropRecords | Remember | WriteStaged | LinkStaged | DiscardStaged | SetAside | KeepCursor
)


class OpResult(Struct):
    """The result of one store operation: the change that it made, or a wire error code and message."""

    change: Change | None = None
    code: str = ""
    text: str = ""


class StoreUsage(NamedTuple):
    """A page store's usage. `bytes_free` is the smaller of the remaining quota and the free disk space."""

    pages: int
    bytes_stored: int
    bytes_free: int


class PageStore(Protocol):
    """A store of pages, keyed by (name, version). One version never overwrites another.

    `commit` executes operations in order and returns one result for each. When it returns, the successful
    ones are durable: records, files and directories are fsynced. Operations that write records share one
    transaction. A rejected operation (Stale, Full) leaves no trace and does not affect the others. A
    StoreBatch whose records are all stored already succeeds without changing anything. A failed fsync raises,
    and the process must exit because the state of the disk is unknown.
    """

    @property
    def identity(self) -> Identity: ...

    @property
    def number(self) -> int:
        """The sequence number of the last durable change."""

    def get(self, name: str, version: int) -> bytes | None:
        """Return a copy of a whole page of up to GET_MAX_BYTES, or None if it is not stored here."""

    def get_each(self, pages: Iterable[tuple[str, int]]) -> Iterator[bytes | None]:
        """Lazily yield the `get` result for each page, from one snapshot. An exception ends the iteration."""

    def read(self, name: str, version: int, offset: int, length: int) -> bytes | None:
        """Return `length` bytes from `offset` (fewer at the page's end), or None if it is not stored here."""

    def record(self, name: str, version: int) -> Record | None: ...

    def digest_list(self, name: str, version: int) -> bytes | None:
        """Return the concatenated 32-byte digests of the page's chunks, or b"" for a single-chunk page."""

    def summary(self) -> tuple[int, list[int]]:
        """Return the change number and the 256 bucket checksums (see names.record_hash) at that change."""

    def manifest(self, bucket: int, after: bytes, limit: int) -> tuple[list[Record], bytes]:
        """Return a bucket's records after the cursor `after`, and the next cursor (empty at the end). A
        cursor has 24 bytes: the big-endian version, followed by the page key."""

    def changes(self, since: int, limit: int) -> list[Change] | None:
        """Return up to `limit` changes after number `since`, or None if they were trimmed from the log."""

    def usage(self) -> StoreUsage:
        """Return the number of pages, their total size, and the free space."""

    def place(self) -> bytes:
        """Return the saved scrubber cursor (empty at first). Recordings depend on this method's name."""

    def commit(self, ops: Sequence[PageStoreOp]) -> list[OpResult]: ...

    def close(self) -> None: ...


# -- page verification ----------------------------------------------------------------------

#: Verdicts for part of a page. WRONG: corrupt, truncated or missing. UNREADABLE: a read error, which may be
#: temporary. NOT_THERE: the page is not stored here, or this process lacked the resources to check it.
GOOD, WRONG, UNREADABLE, NOT_THERE = range(4)


class Part(Struct):
    """A range of `chunks` chunks of a page to verify, starting at index `chunk`.

    `doubted` means that a reader saw corrupt data, so the cached copy in memory is verified too.
    """

    name: str
    version: int
    chunk: int
    chunks: int
    doubted: bool = False


class PageChecker(Protocol):
    """The checker thread's interface to a page store. It reads every requested byte, bypassing the OS cache
    where possible, and compares digests with the page's record. Calls may be slow."""

    def check(self, parts: Sequence[Part]) -> list[int]:
        """Verify the parts and return a verdict for each. Disk errors become verdicts and are not raised."""

    def read_back(self) -> None:
        """Test the disk with a small read that bypasses the OS cache. Raises OSError."""


# -- the catalog store ------------------------------------------------------------------


class KnownServer(Struct, frozen=True):
    """A web server as recorded in the catalog. `draining` means that an operator wants all pages moved off
    it. `place` is its full failure domain, or empty if unknown."""

    number: int
    server: bytes
    name: str
    draining: bool = False
    place: str = ""


class Decision(Struct):
    """One atomic update of the catalog: a batch made visible, a removal, or a change to the server list.

    A record in `puts` whose version is already visible only changes that page's expiry. `server` adds or
    updates a server. `forget` is the number of a server to remove; that number is never reused.
    """

    number: int  # the catalog's decision number after this update
    batch: bytes
    version: int
    puts: list[Record]
    removes: list[str]
    keep_s: float  # how long the batch id is remembered
    server: KnownServer | None = None
    forget: int = 0


class LogEntry(Struct, array_like=True):
    """An entry of the log that balancers share in HA mode: decisions of one leader that commit together.

    An entry without decisions marks the start of a leader's epoch. `previous` is the digest of the previous
    entry, so that two different logs are never confused.
    """

    previous: bytes
    cluster: bytes
    epoch: int
    nonce: int
    decisions: list[Decision]


class Position(Struct, frozen=True):
    """A catalog's position in the shared log. `log` is the log's id, or empty if it follows no log."""

    log: bytes = b""
    number: int = 0  # of the last entry
    digest: bytes = b""


class LogStep(Struct, frozen=True):
    """A shared log entry, together with the catalog's position after applying it."""

    position: Position
    entry: LogEntry
    size_bytes: int = 0  # of the entry in the log


class RememberedBatch(Struct):
    version: int
    forget_at: float  # wall-clock time, so that it stays valid across restarts


class CatalogHead(Struct):
    """A catalog's metadata as of its last start. `last_number` is the highest server number ever used."""

    cluster: bytes
    epoch: int
    nonce: int
    decision: int
    servers: list[KnownServer]
    rebuilt: bool  # created by --rebuild: records of absent servers are dropped only if superseded
    last_number: int = 0


class CatalogStore(Protocol):
    """A durable store of the visible version of each page. It is the balancer's only source of truth.

    Opening it records and fsyncs a new start (epoch + 1 and a random nonce). `commit` makes all decisions
    durable in one transaction, or raises. It raises Stale for any epoch but that of the last start, so if two
    balancers use one catalog, only the later one can write.

    One thread calls `commit` and `rest` while another reads. A file-based engine raises Refused if a second
    process opens it.

    A single balancer needs only these methods. `--rebuild` also creates a catalog from records
    (catalog_rebuild.py), and `--peers` requires a SharedCatalogStore.
    """

    head: CatalogHead

    def load(self) -> Iterator[Record]:
        """Yield the record of each visible page from one snapshot, in any order."""

    def outcome(self, batch: bytes) -> RememberedBatch | None:
        """Return the result of a committed batch, or None if it is not remembered. Never waits for fsync."""

    def knows_start(self, epoch: int, nonce: int) -> bool:
        """Return True if this balancer start is recorded. A server that knows an unrecorded start has seen a
        newer catalog."""

    def commit(self, decisions: Sequence[Decision], epoch: int) -> None:
        """Durably apply consecutively numbered decisions. If Stale or Full is raised, nothing changed."""

    def rest(self) -> float | None:
        """Do idle-time maintenance that does not affect reads. Return the seconds until the next call, or
        None if no call is needed before the next commit."""

    def close(self) -> None:
        """Close the store after the other threads have stopped. Durability must not depend on this call."""


class SharedCatalogStore(CatalogStore, Protocol):
    """A balancer's catalog in HA mode. Opening it records no start, because the shared log holds them."""

    @property
    def position(self) -> Position: ...

    def coming(self, steps: Sequence[LogStep]) -> None:
        """Let `outcome` report the batches of entries that are durable in the log but not yet applied."""

    def take_in(self, steps: Sequence[LogStep]) -> None:
        """Durably apply all entries in order and save the new position, or raise and apply none.

        Raises Refused if the first entry does not follow the last applied one. Afterwards `head` reflects the
        last start among the entries.
        """
