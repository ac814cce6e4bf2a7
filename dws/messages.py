"""Every message that crosses a socket, in one place.

What lives here: the shape of each message and the decoders that check it. What
must not: behaviour, sockets, and the envelopes around a message (request ids,
beat and job numbers), which belong to the patterns.

A message is a msgpack array whose first element is its tag. Unknown trailing
elements are ignored, so a later version may append fields. Bounds stand in the
types, so that an over-long list is refused while it is decoded. The tables of
docs/protocol.md are made from this module; tests/vectors/ holds a golden frame of each.
"""

from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta, Struct

from dws.extras import unpack_extra
from dws.limits import (
    APPS_MAX,
    ASSEMBLE_MAX_PARTS,
    BALANCERS_MAX,
    BATCH_MAX_PAGES,
    CHOICES_MAX,
    CONTENT_TYPE_MAX,
    EPOCH_BITS,
    EXTRA_MAX_BYTES,
    FETCH_MAX_PAGES,
    HELD_MAX_NAMES,
    HOT_MAX,
    KEEP_MAX_S,
    LIST_MAX_ENTRIES,
    LOCATE_MAX_NAMES,
    MANIFEST_BUCKETS,
    MANIFEST_MAX_RECORDS,
    NAME_MAX_BYTES,
    PAGE_MAX_BYTES,
    PAIRS_MAX,
    PLACE_MAX,
    PRIVATE_MAX,
    REFUSED_MAX,
    RESPONSE_BOUNDS_S,
    TEXT_MAX,
    TIME_MAX,
    VERIFY_MAX_RECORDS,
    VISITS_MAX_PAGES,
)
from patterns import heartbeat

# -- states of a server, as stat, why and status name them ----------------------------

JOINING: Final = "joining"
ALIVE: Final = heartbeat.ALIVE
SUSPECT: Final = heartbeat.SUSPECT
DEAD: Final = heartbeat.DEAD
CONTESTED: Final = "contested"
DRAINING: Final = "draining"
DRAINED: Final = "drained"
"""Of an app's process: it has no request left, and gets none."""

# -- states of one of several balancers --------------------------------------------------

LEADING: Final = "leading"
FOLLOWING: Final = "following"
AWAY: Final = "away"

# -- field types ---------------------------------------------------------------

# msgpack itself bounds an integer to 64 bits.
U64 = Annotated[int, Meta(ge=0)]
Version = U64
Epoch = Annotated[int, Meta(ge=0, lt=1 << EPOCH_BITS)]
# Length here counts code points; names.name_fault counts bytes wherever a name enters the catalog.
Name = Annotated[str, Meta(min_length=1, max_length=NAME_MAX_BYTES)]
# Of a page that is yet to be: the receiver says which rule it breaks, so nothing is refused before.
NewName = str
Text = Annotated[str, Meta(max_length=TEXT_MAX)]
Id = Annotated[bytes, Meta(min_length=16, max_length=16)]
OptionalId = Annotated[bytes, Meta(max_length=16)]
Digest = Annotated[bytes, Meta(min_length=32, max_length=32)]
OptionalDigest = Annotated[bytes, Meta(max_length=32)]
Size = Annotated[int, Meta(ge=0, le=PAGE_MAX_BYTES)]
# A size or condition that may be "not known" or "none".
MaybeSize = Annotated[int, Meta(ge=-1, le=PAGE_MAX_BYTES)]
Condition = Annotated[int, Meta(ge=-1)]
# A bound on a float also refuses NaN.
Seconds = Annotated[float, Meta(ge=0, le=86_400)]
Period = Annotated[float, Meta(ge=0.01, le=86_400)]
# Seconds since 1970, from the year 1 to 9999: what calendars can show.
Time = Annotated[float, Meta(ge=-62_135_596_800, le=TIME_MAX)]
# When a page is removed, in seconds since 1970 by the balancer's clock; 0: never.
End = Annotated[int, Meta(ge=0, le=TIME_MAX)]
Count = U64
ServerNo = Annotated[int, Meta(ge=0, le=65_535)]
# As it was said (places.py); empty: none. With a server's host behind it, it is a whole place.
Place = Annotated[str, Meta(max_length=PLACE_MAX)]
WholePlace = Annotated[str, Meta(max_length=PLACE_MAX + TEXT_MAX)]
# Pages with their true visits: a download is one, and what a gateway had in memory is none.
Demand = Annotated[list[tuple[Name, Count]], Meta(max_length=VISITS_MAX_PAGES)]
# Stored pages with the same bytes as pages of a batch, perhaps: a server that holds one can link its file.
Origins = Annotated[list[tuple[Name, Version]], Meta(max_length=BATCH_MAX_PAGES)]
ContentType = Annotated[str, Meta(max_length=CONTENT_TYPE_MAX)]
Extra = Annotated[bytes, Meta(max_length=EXTRA_MAX_BYTES)]
# Requests answered within each bound of RESPONSE_BOUNDS_S but not within the one before it, and beyond all.
Histogram = Annotated[list[Count], Meta(max_length=len(RESPONSE_BOUNDS_S) + 1)]

#: Condition of a put or rm: -1 none, 0 the page must not exist, else the visible version it must have.
ANY: Final = -1
ABSENT: Final = 0


class _Message(Struct, array_like=True, gc=False):
    """The base of all messages: a msgpack array; never part of a reference cycle."""


class Record(_Message):
    """One version of one page: the catalog's entry and the server's record alike.

    copies: what its put asked for; 0: as many as the cluster is set to. The catalog's value counts; a
        server's is read only by a rebuild.
    expires: only the catalog's counts, since a later put may change it within one version.
    """

    name: Name
    version: Version
    batch: Id
    size: Size
    digest: Digest
    list_digest: OptionalDigest
    content_type: ContentType
    modified: Time
    format: int
    copies: Annotated[int, Meta(ge=0, le=16)] = 0
    expires: End = 0
    packed_extra: Extra = b""

    @property
    def extra(self) -> dict[str, str]:
        """The names and texts that its put gave it."""
        return unpack_extra(self.packed_extra)


class Dropped(_Message):
    name: Name
    version: Version


class ServerRef(_Message):
    """Where a server's ROUTER is, and which life of it is meant.

    http: its endpoint for browsers, `http://HOST:PORT`; empty if it has none.
    level: as it told in its Hello.
    """

    number: ServerNo
    name: Name
    endpoint: Text
    incarnation: U64
    http: Text = ""
    level: Count = 0
    place: WholePlace = ""


class Error(_Message, tag="error"):
    """The reply to any request that failed. `code` is one of dws.errors.BY_CODE.

    leader: with `try-again`, of a balancer that does not lead: where the one that does takes the requests of
        clients; empty if none is known, or none that answers a Relay.
    Texts are cut to their bound wherever they are made: they quote names, which are as long.
    """

    code: Text
    text: Text
    retry_s: Seconds = 0.0
    names: Annotated[list[Name], Meta(max_length=BATCH_MAX_PAGES)] = []
    leader: Text | None = None

    def __post_init__(self) -> None:
        self.text = self.text[:TEXT_MAX]


# -- client → balancer ----------------------------------------------------------


class Mark(_Message):
    """How far a balancer has come. start: its nonce. states: how often a server's state has changed since."""

    start: U64
    decision: Count
    states: Count


class Hold(_Message, tag="hold"):
    """Give me a lease, and answer when there is news, or soon. lease_s 0: I have ended mine.

    serial: rises with each request of a holder. heard: `told` of the last Held, which this confirms.
    """

    holder: Id
    serial: Count
    heard: Mark | None
    lease_s: Seconds


class Held(_Message, tag="held"):
    """For lease_s from when the Hold was sent, no decision after `told` is shown unless it is confirmed.

    names: the pages that change between `heard` and `told`; None: any may.
    """

    told: Mark
    names: Annotated[list[Name], Meta(max_length=HELD_MAX_NAMES)] | None
    lease_s: Seconds


class Locate(_Message, tag="locate"):
    """Where are these pages? `table` is the server table the client has; `avoid`, its complaints."""

    names: Annotated[list[Name], Meta(max_length=LOCATE_MAX_NAMES)]
    table: U64 = 0
    avoid: Annotated[list[ServerNo], Meta(max_length=64)] = []
    place: Place = ""  # the reader's


class Located(_Message, tag="located"):
    """One element a name: None (there is no such page) or
    `[version, size, digest, list_digest, [server numbers, best first]]`.
    An empty list of servers has its reason in `later`."""

    epoch: Epoch
    table: U64
    servers: Annotated[list[ServerRef], Meta(max_length=65_536)] | None
    pages: Annotated[
        list[tuple[Version, Size, Digest, OptionalDigest, list[ServerNo]] | None],
        Meta(max_length=LOCATE_MAX_NAMES),
    ]
    later: Annotated[list["Later"], Meta(max_length=LOCATE_MAX_NAMES)] = []
    # with `servers`: the prefixes below which pages are private, for nodes that answer browsers
    private: Annotated[list[Text], Meta(max_length=PRIVATE_MAX)] = []
    shown: Mark | None = None  # what this answer rests on, while anybody holds a lease


class Later(_Message):
    """Why page `index` has no live holder: try again in retry_s, or (0) unavailable, last on `last`."""

    index: Count
    retry_s: Seconds
    last: Text

    def __post_init__(self) -> None:
        self.last = self.last[:TEXT_MAX]


class PutPage(_Message):
    """A page of a Reserve: size -1 and an empty digest mean not known yet."""

    name: NewName
    size: MaybeSize
    digest: OptionalDigest
    condition: Condition = ANY
    content_type: ContentType = ""
    expires: End = 0  # 0: as the Reserve's keep_s says
    packed_extra: Extra = b""  # empty, of a page that is a batch by itself: as its Commit says


class Reserve(_Message, tag="reserve"):
    """Place a batch. The same batch id again: the same version, and with `avoid` a new primary.

    direct: if the batch is small, its bytes will be sent to the backups too, by the client.
    """

    batch: Id
    epoch: Epoch
    pages: Annotated[list[PutPage], Meta(min_length=1, max_length=BATCH_MAX_PAGES)]
    copies: Annotated[int, Meta(ge=0, le=16)]  # 0: as many as the cluster is set to
    deadline_s: Seconds
    avoid: Annotated[list[ServerNo], Meta(max_length=64)] = []
    direct: bool = False
    place: Place = ""  # the writer's
    keep_s: Annotated[float, Meta(ge=0, le=KEEP_MAX_S)] = 0.0  # from its decision on; 0: for good
    origins: Origins = []


class Reserved(_Message, tag="reserved"):
    """`skip`: indexes of pages that need no bytes, since the visible version has the same digest.

    `backups`: to be sent the bytes as the primary is; none if they are to copy the batch from it.
    `knows_ends`: a balancer that does not say so has passed over `keep_s` and `expires`.
    `absent`: indexes of pages that have no visible version now; None: not told.
    `level`: what the balancer understands, a limits.LEVEL.
    """

    epoch: Epoch
    version: Version
    primary: ServerRef | None
    skip: Annotated[list[Count], Meta(max_length=BATCH_MAX_PAGES)]
    deadline_s: Seconds
    copies: Count = 0
    backups: Annotated[list[ServerRef], Meta(max_length=16)] = []
    knows_ends: bool = False
    absent: Annotated[list[Count], Meta(max_length=BATCH_MAX_PAGES)] | None = None
    level: Count = 0


class Await(_Message, tag="await"):
    """Answer when more than `seen` copies are stored, when decided, or after patience_s."""

    batch: Id
    seen: Count
    patience_s: Seconds
    asked: Annotated[int, Meta(ge=-1)] = -1  # as in the last Outcome; -1: not told


class Abort(_Message, tag="abort"):
    """Decide nothing for this batch any more; answers with its Outcome, which may be 'visible'."""

    batch: Id


class Remove(_Message, tag="remove"):
    """Take pages out of the catalog, all or none. Names the catalog does not have are a conflict
    only where a condition asks for a version."""

    batch: Id
    epoch: Epoch
    pages: Annotated[list["RemovePage"], Meta(min_length=1, max_length=BATCH_MAX_PAGES)]
    deadline_s: Seconds
    decision: Annotated[int, Meta(ge=-1)] = -1  # as in the Pong before it; -1: not told


class RemovePage(_Message):
    name: NewName
    condition: Condition = ANY


class Outcome(_Message, tag="outcome"):
    """state: open, visible, conflict, never. `lost` says that the primary died: reserve again.
    `names`: pages in conflict, or, of a removal, those that there were not. `asked`: if it is not 0, the
    batch waits for an Await with this number, which shows that its client is still there. `copying`: a server
    that is well is at work on another copy."""

    state: Text
    version: Version
    stored: Count
    copies: Count
    lost: bool = False
    text: Text = ""
    names: Annotated[list[Name], Meta(max_length=BATCH_MAX_PAGES)] = []
    asked: Count = 0
    copying: bool = False

    def __post_init__(self) -> None:
        self.text = self.text[:TEXT_MAX]


class List(_Message, tag="list"):
    """Pages whose name starts with `prefix`, in order, after `after`.

    delimiter: names that have it behind the prefix are told as their folder, which ends with the first one.
        A folder counts once, and is left out unless it is itself after `after`.
    """

    prefix: Annotated[str, Meta(max_length=NAME_MAX_BYTES)]
    after: Annotated[str, Meta(max_length=NAME_MAX_BYTES)]
    limit: Annotated[int, Meta(ge=1, le=LIST_MAX_ENTRIES)]
    delimiter: Annotated[str, Meta(max_length=NAME_MAX_BYTES)] = ""


class Listing(_Message, tag="listing"):
    """`delimiter`: the one that was heeded; a balancer of an earlier release heeds none."""

    records: Annotated[list[Record], Meta(max_length=LIST_MAX_ENTRIES)]
    more: bool
    folders: Annotated[list[Name], Meta(max_length=LIST_MAX_ENTRIES)] = []
    delimiter: Annotated[str, Meta(max_length=NAME_MAX_BYTES)] = ""

    @property
    def last(self) -> str:
        """The page or folder after which the listing goes on; empty if it has none."""
        return max(self.records[-1].name if self.records else "", self.folders[-1] if self.folders else "")


class Stat(_Message, tag="stat"):
    names: Annotated[list[Name], Meta(max_length=LOCATE_MAX_NAMES)]


class Holder(_Message):
    name: Text
    state: Text
    place: WholePlace = ""


class PageStat(_Message):
    record: Record
    holders: list[Holder]

    @property
    def live_copies(self) -> int:
        return sum(holder.state in (ALIVE, SUSPECT, DRAINING) for holder in self.holders)


class Stated(_Message, tag="stated"):
    pages: Annotated[list[PageStat | None], Meta(max_length=LOCATE_MAX_NAMES)]


class Why(_Message, tag="why"):
    """Which server would a lookup of this page choose, and why."""

    name: Name
    place: Place = ""  # the reader's


class Choice(_Message):
    """One server's figures. load_s is None where it is not eligible; `reason` then says why."""

    server: Text
    state: Text
    holds: bool
    download_load_s: float | None
    upload_load: float | None
    rtt_s: float
    waiting: float
    assigned: float
    service_s: float
    workers: Count
    reason: Text
    place: WholePlace = ""


class Because(_Message, tag="because"):
    policy: Text
    version: Version
    chosen: Text
    choices: list[Choice]


class Status(_Message, tag="status"):
    pass


class ServerStatus(_Message):
    number: ServerNo
    name: Text
    state: Text
    endpoint: Text
    incarnation: U64
    pages: Count
    bytes_stored: Count
    bytes_free: Count
    visits: Count
    visits_last_period: Count
    served: Count
    failed: Count
    waiting: Count
    service_s: float
    rtt_s: float
    download_load_s: float
    upload_load: float
    cpu_share: float
    bytes_sent: Count
    last_beat_age_s: float
    note: Text
    http_endpoint: Text = ""
    draining: bool = False
    damaged: Count = 0  # records that the server set aside since its start
    to_move: Count = 0  # pages held there that would have too few copies without it
    to_move_bytes: Count = 0
    paused_s: Seconds = 0.0  # left of a pause
    unanswered: Count = 0  # the balancer's probes of its endpoint, in a row
    disk_full: bool = False
    place: WholePlace = ""


class RefusedServer(_Message):
    """A server that says hello and is refused, and why. `pages`: what it brings."""

    name: Text
    pages: Count
    code: Text
    text: Text
    age_s: float


class RepairStatus(_Message):
    """How far the wanted copies and those found are apart. `text`: why repair does not go on, if so."""

    missing: Count = 0  # pages with fewer copies than wanted, and a live holder
    missing_bytes: Count = 0
    moving: Count = 0  # of them, on the way
    copied: Count = 0  # since this start of the balancer
    copied_bytes: Count = 0
    pages_s: Annotated[float, Meta(ge=0)] = 0.0
    bytes_s: Annotated[float, Meta(ge=0)] = 0.0
    left_s: Annotated[float, Meta(ge=-1)] = -1.0  # -1: not known
    surplus: Count = 0  # pages with more copies than wanted
    surplus_dropped: Count = 0  # copies, since this start
    damaged: Count = 0  # records that live servers set aside
    text: Text = ""


class RebalanceStatus(_Message):
    """How far pages are spread. `uneven`: how far the server that differs most is from its fair share of
    what is stored, as a part of it. `text`: why it waits, or how it ended."""

    running: bool = False
    copied: Count = 0  # pages, since it began
    copied_bytes: Count = 0
    pages_s: Annotated[float, Meta(ge=0)] = 0.0
    bytes_s: Annotated[float, Meta(ge=0)] = 0.0
    uneven: Annotated[float, Meta(ge=0)] = 0.0
    text: Text = ""


class SeparationStatus(_Message):
    """Pages that lack no copy, and whose copies could lie farther apart. `text`: why they wait, if so."""

    too_near: Count = 0
    too_near_bytes: Count = 0
    copied: Count = 0  # since this start of the balancer
    copied_bytes: Count = 0
    bytes_s: Annotated[float, Meta(ge=0)] = 0.0
    left_s: Annotated[float, Meta(ge=-1)] = -1.0  # -1: not known
    text: Text = ""

    def __post_init__(self) -> None:
        self.text = self.text[:TEXT_MAX]


class HotPage(_Message):
    name: Name
    visits: Count  # in the last period
    size: Size
    copies: Count
    wanted: Count


class SilentPair(_Message):
    """Two web servers that cannot talk, though the balancer reaches both. `server` gets no answer from
    `other`."""

    server: Text
    other: Text
    age_s: float


class RecentChoice(_Message):
    """One lookup's choice, as a sample: the candidates are its live holders with their download loads."""

    age_s: float
    name: Name
    version: Version
    chosen: Text
    candidates: Annotated[list[tuple[Text, float]], Meta(max_length=16)]
    reason: Text


class BalancerStatus(_Message):
    """One of several balancers. state: leading; following; or away, and then where it was left."""

    name: Text
    endpoint: Text
    state: Text
    behind: Count = 0  # entries of the log that it has yet to take in
    heard_age_s: float = 0.0


class AppStatus(_Message):
    """One process of an app. text: why it gets no requests, if it runs and gets none."""

    name: Text
    app: Text
    prefix: Text
    endpoint: Text
    state: Text
    draining: bool
    room: Count
    busy: Count
    served: Count
    failed: Count
    bytes_sent: Count
    response_s: float
    response: Histogram
    cpu_share: float
    last_beat_age_s: float
    text: Text = ""


class ClusterStatus(_Message, tag="cluster"):
    cluster: OptionalId
    epoch: Epoch
    decision: Count
    policy: Text
    copies: Count
    pages: Count
    bytes_visible: Count
    # pages with 0, 1, 2, and 3 or more live copies
    page_copies: Annotated[list[Count], Meta(min_length=4, max_length=4)]
    open_batches: Count
    garbage: Count
    uptime_s: float
    lookups: Count
    servers: list[ServerStatus]
    counters: dict[str, int]
    choices: Annotated[list[RecentChoice], Meta(max_length=CHOICES_MAX)] = []
    repair: RepairStatus = msgspec.field(default_factory=RepairStatus)
    rebalance: RebalanceStatus = msgspec.field(default_factory=RebalanceStatus)
    refused: Annotated[list[RefusedServer], Meta(max_length=REFUSED_MAX)] = []
    balancers: Annotated[list[BalancerStatus], Meta(max_length=BALANCERS_MAX)] = []  # none: there is but one
    log: Text = ""  # what is wrong with the log that several balancers share, if something is
    apps: Annotated[list[AppStatus], Meta(max_length=APPS_MAX)] = []
    pairs: Annotated[list[SilentPair], Meta(max_length=PAIRS_MAX)] = []
    separation: SeparationStatus = msgspec.field(default_factory=SeparationStatus)
    hot: Annotated[list[HotPage], Meta(max_length=HOT_MAX)] = []


class Drain(_Message, tag="drain"):
    """Copy everything off a server, which is then safe to stop; durable. `number` tells namesakes apart."""

    server: Name
    number: ServerNo = 0


class Pause(_Message, tag="pause"):
    """The server will be away for a while, on purpose: until that is over nothing is copied elsewhere for it.
    Known to this start of the balancer alone."""

    server: Name
    number: ServerNo = 0
    for_s: Seconds = 600.0


class Resume(_Message, tag="resume"):
    """Take a drain back, or a pause."""

    server: Name
    number: ServerNo = 0


class Forget(_Message, tag="forget"):
    """The server will not come back. `force`: though pages have no copy left but what may lie there."""

    server: Name
    number: ServerNo = 0
    force: bool = False


class Maintained(_Message, tag="maintained"):
    """A drain, resume or forget is durable, or a pause has begun."""

    number: ServerNo
    name: Text
    state: Text
    draining: bool
    to_move: Count
    to_move_bytes: Count
    paused_s: Seconds = 0.0  # left of a pause


class Rebalance(_Message, tag="rebalance"):
    """Spread pages over the servers until each holds about as much. `stop`: leave them as they are then."""

    stop: bool = False


class Rebalancing(_Message, tag="rebalancing"):
    """What a rebalance has come to."""

    status: RebalanceStatus


class Ping(_Message, tag="ping"):
    pass


class Pong(_Message, tag="pong"):
    name: Text
    waiting: Count
    epoch: Epoch
    incarnation: U64 = 0  # of a web server that answers; 0: a balancer does
    decision: Count = 0  # of a balancer: the last that it made


class Relay(_Message, tag="relay"):
    """To a balancer that does not lead, of a client that cannot reach the one that does: ask it this, and
    bring me its answer. An Error with an empty `leader` says that there is none.

    request: any other request of a client's, encoded. within_s: how long the client waits.
    """

    request: bytes
    within_s: Seconds


# -- webserver → balancer ----------------------------------------------------------


class Hello(_Message, tag="hello"):
    """A server announces itself: its ids, its endpoints, and the last truth it was told.

    level: what it understands, a limits.LEVEL. 0: it takes whole chunks alone in a Stage."""

    server: Id
    name: Name
    incarnation: U64
    pages_endpoint: Text
    jobs_endpoint: Text
    http_endpoint: Text
    cluster: OptionalId
    start_epoch: Epoch
    start_nonce: U64
    decision: Count
    number: Count
    pages: Count
    bytes_stored: Count
    bytes_free: Count
    level: Count = 0
    place: Place = ""


class Welcome(_Message, tag="welcome"):
    """The server is known as `number`, in this epoch; it remembers (epoch, nonce, decision)."""

    cluster: Id
    epoch: Epoch
    nonce: U64
    decision: Count
    number: ServerNo
    beat_s: Period
    period_s: Period


class Change(_Message):
    """One transaction of a server's store: what it added and what it dropped."""

    number: Count
    added: list[Record]
    dropped: list[Dropped]


class Stored(_Message, tag="stored"):
    """Changes in order. The reply says how far the balancer has got."""

    incarnation: U64
    changes: Annotated[list[Change], Meta(max_length=256)]


class Applied(_Message, tag="applied"):
    """`number`: changes up to here are in the balancer's picture; -1: it is comparing, ask again later."""

    number: Annotated[int, Meta(ge=-1)]


class ReadCatalog(_Message, tag="read-catalog"):
    """Another balancer asks for a copy of the catalog, CHUNK_BYTES at a time. copy: empty: a new one."""

    copy: OptionalId
    offset: Count


class CatalogData(_Message, tag="catalog-data"):
    """The data frame holds the bytes from the offset that was asked for."""

    copy: Id
    size: Count


class Relayed(_Message, tag="relayed"):
    """Another balancer asks for one of its clients. The answer is a RelayReply, never that of a third one.
    A web server looks up the sources of an Assemble in this way.

    user: by which key the client is known there, for this balancer to judge; `node`: of one; empty: there
        are no keys.
    """

    request: bytes
    user: Text


class RelayReply(_Message, tag="relay-reply"):
    """reply: what the client is to get, encoded."""

    reply: bytes


class CopyFailed(_Message, tag="copy-failed"):
    """A Copy job cannot be done; the text says why. The balancer chooses another backup or source."""

    incarnation: U64
    batch: Id
    version: Version
    text: Text
    source: ServerNo = 0  # the server it was to copy from; 0: not told
    job: U64 = 0  # the Copy's
    code: Text = ""  # an error code: `integrity` and `not-held` are the source's fault, `full` the sender's
    silent: bool = False  # the source did not answer at all

    def __post_init__(self) -> None:
        self.text = self.text[:TEXT_MAX]


# -- anyone → webserver ---------------------------------------------------------------


class Fetch(_Message, tag="fetch"):
    """Whole small pages, many to a request."""

    pages: Annotated[list[tuple[Name, Version]], Meta(max_length=FETCH_MAX_PAGES)]


class Fetched(_Message, tag="fetched"):
    """Length of each page in the data frame, in order; -1 not held here, -2 would not fit this reply."""

    sizes: list[int]


NOT_HELD: Final = -1
NO_ROOM: Final = -2


class Read(_Message, tag="read"):
    """A part of one page: at most CHUNK_BYTES from `offset`."""

    name: Name
    version: Version
    offset: Size
    length: Count


class ReadData(_Message, tag="data"):
    """The data frame holds the bytes from `offset`."""

    offset: Size
    size: Size


class Digests(_Message, tag="digests"):
    """The list of chunk digests of a page over CHUNK_BYTES; the reply's data frame holds it."""

    name: Name
    version: Version


class DigestList(_Message, tag="digest-list"):
    """The data frame holds `chunks` digests of 32 bytes, joined; none for a page of one chunk."""

    chunks: Count


class StagePart(_Message):
    page: Annotated[int, Meta(ge=0, lt=BATCH_MAX_PAGES)]
    offset: Size
    length: Count


class Stage(_Message, tag="stage"):
    """Bytes of a batch for its primary; the data frame holds the parts one after the other."""

    batch: Id
    version: Version
    incarnation: U64
    parts: Annotated[list[StagePart], Meta(max_length=BATCH_MAX_PAGES)]


class Staged(_Message, tag="staged"):
    """How many bytes of the last named page the server has: where to go on."""

    page: Count
    have: Size


class Span(_Message):
    """The bytes of one version of a stored page from `start` up to, and without, `end`."""

    name: Name
    version: Version
    start: Size
    end: Size

    @property
    def size(self) -> int:
        return self.end - self.start


class AssemblePart(_Message):
    """A span, for `offset` of a new page. alone: the page has no other."""

    page: Annotated[int, Meta(ge=0, lt=BATCH_MAX_PAGES)]
    offset: Size
    span: Span
    alone: bool = False


class Assemble(_Message, tag="assemble"):
    """A Stage without bytes: the primary reads them from stored pages. To be repeated until it is done."""

    batch: Id
    version: Version
    incarnation: U64
    parts: Annotated[list[AssemblePart], Meta(min_length=1, max_length=ASSEMBLE_MAX_PARTS)]


class Assembled(_Message, tag="assembled"):
    """How much of the parts is staged. digests: once all is, of each of their pages as far as it goes."""

    done_bytes: Count
    digests: Annotated[list[tuple[Count, Digest]], Meta(max_length=ASSEMBLE_MAX_PARTS)] = []


class CommitPage(_Message):
    """What the client says of a staged page. `page` is its index in the Reserve."""

    page: Annotated[int, Meta(ge=0, lt=BATCH_MAX_PAGES)]
    name: NewName
    size: Size
    digest: Digest
    content_type: ContentType
    modified: Time
    packed_extra: Extra = b""


class Commit(_Message, tag="commit"):
    """Make the staged pages durable, in one transaction, if every digest is right.

    with_bytes: nothing is staged before; the data frame is all pages, one after the other.
    copies: as in the Reserve. The server stores it in its records, so that a rebuild can recover it.
    """

    batch: Id
    version: Version
    incarnation: U64
    pages: Annotated[list[CommitPage], Meta(min_length=1, max_length=BATCH_MAX_PAGES)]
    with_bytes: bool = False
    copies: Annotated[int, Meta(ge=0, le=16)] = 0


class Committed(_Message, tag="committed"):
    number: Count


class Unstage(_Message, tag="unstage"):
    """Forget what was staged under this batch id."""

    batch: Id


class Unstaged(_Message, tag="unstaged"):
    pass


class Sums(_Message, tag="sums"):
    """Balancer asks: the sums of your manifest's buckets, and the change number they stand for."""

    incarnation: U64


class SumsAre(_Message, tag="sums-are"):
    number: Count
    sums: Annotated[list[U64], Meta(min_length=MANIFEST_BUCKETS, max_length=MANIFEST_BUCKETS)]


class Manifest(_Message, tag="manifest"):
    """Balancer asks: the records of one bucket, after a (version, key) cursor."""

    incarnation: U64
    bucket: Annotated[int, Meta(ge=0, lt=MANIFEST_BUCKETS)]
    after: Annotated[bytes, Meta(max_length=24)]
    limit: Annotated[int, Meta(ge=1, le=MANIFEST_MAX_RECORDS)]


class ManifestPage(_Message, tag="manifest-page"):
    """`after` is the next cursor; empty: the bucket is done."""

    bucket: Annotated[int, Meta(ge=0, lt=MANIFEST_BUCKETS)]
    records: Annotated[list[Record], Meta(max_length=MANIFEST_MAX_RECORDS)]
    after: Annotated[bytes, Meta(max_length=24)]


class Changes(_Message, tag="changes"):
    """A balancer that does not lead asks: what has changed in your store since change `since`?"""

    incarnation: U64
    since: Count


class ChangesAre(_Message, tag="changes-are"):
    """`number` is the last change. Without any of those after `since` the log no longer reaches back."""

    number: Count
    changes: Annotated[list[Change], Meta(max_length=256)]


class Verify(_Message, tag="verify"):
    """Balancer asks: read these records again from the disk, all their bytes, and check their digests."""

    incarnation: U64
    records: Annotated[list[tuple[Name, Version]], Meta(min_length=1, max_length=VERIFY_MAX_RECORDS)]


class Verified(_Message, tag="verified"):
    """Indexes into the request; what is in neither list is not held. A damaged record is no copy any more."""

    good: Annotated[list[Count], Meta(max_length=VERIFY_MAX_RECORDS)]
    damaged: Annotated[list[Count], Meta(max_length=VERIFY_MAX_RECORDS)]


class Reach(_Message, tag="reach"):
    """Balancer asks: does this other web server answer you?"""

    incarnation: U64
    server: ServerRef


class Reached(_Message, tag="reached"):
    """Whether it did, within REACH_S."""

    answered: bool


class Doubt(_Message, tag="doubt"):
    """A reader met bytes of these pages that do not have their digests: the server is to look itself."""

    pages: Annotated[list[tuple[Name, Version]], Meta(min_length=1, max_length=FETCH_MAX_PAGES)]


class NodeStats(_Message, tag="node-stats"):
    """Asks any node for its counters and its most visited pages of this period and the last."""

    top: Annotated[int, Meta(ge=0, le=1000)]


class NodeStatsAre(_Message, tag="node-stats-are"):
    name: Text
    period_s: float
    period_age_s: float
    counters: dict[str, float]
    hot: list[tuple[Name, Count, Count]]  # name, visits, bytes: this period
    hot_last: list[tuple[Name, Count, Count]]
    response: Histogram = []
    demand: Demand = []  # of the last period_s


class Visits(_Message, tag="visits"):
    """A server's HTTP endpoint tells what it has served since its last report that was counted.

    `number` rises with each report of this life of the endpoint, so that one sent twice counts once."""

    endpoint: Id
    number: Count
    served: Count
    failed: Count
    bytes_sent: Count
    pages: Annotated[list[tuple[Name, Count, Count]], Meta(max_length=VISITS_MAX_PAGES)]
    response: Histogram = []
    # pages that it found damaged, for the server to look at
    damaged: Annotated[list[tuple[Name, Version]], Meta(max_length=VISITS_MAX_PAGES)] = []
    # the sum of the times that `response` counts
    response_s: Annotated[float, Meta(ge=0)] = 0.0
    demand: Demand = []  # what it served beside the server, which has not counted that itself


class Counted(_Message, tag="counted"):
    """`number` is the server's, as the balancer knows it; -1 before it is welcome."""

    number: Annotated[int, Meta(ge=-1, le=65_535)]
    epoch: Epoch


# -- balancer → webserver, jobs ---------------------------------------------------------


class Copy(_Message, tag="copy"):
    """Fetch records from `source`, check them, store them in one transaction.

    job: 0: a stored batch, all of it. Else the repair's number for it: visible pages of any versions.
    """

    start_nonce: U64
    decision: Count
    source: ServerRef
    records: Annotated[list[Record], Meta(min_length=1, max_length=BATCH_MAX_PAGES)]
    job: U64 = 0
    origins: Origins = []


class Drop(_Message, tag="drop"):
    """Delete these records, in one transaction: what the catalog does not name, or one copy too many."""

    start_nonce: U64
    decision: Count
    records: Annotated[list[Dropped], Meta(min_length=1, max_length=BATCH_MAX_PAGES)]


# -- apps ----------------------------------------------------------------------------------


class AppHello(_Message, tag="app-hello"):
    """A process of an app announces itself, once a second, to every balancer.

    app: what is served, `MODULE:NAME`. name: what people call it; processes of one start share it. room:
        requests that it works on at once. since: when it was started, by its host's clock. draining: it was
        told that it is drained. ending: it was told to stop, which ends a drain of its name with it.
    """

    peer: Id
    app: Text
    name: Name
    prefix: Name
    endpoint: Text
    room: Annotated[int, Meta(ge=1, le=4096)]
    since: Time
    draining: bool = False
    ending: bool = False


class AppWelcome(_Message, tag="app-welcome"):
    """draining: it is to get no new requests. text: why it gets none, if there is another reason."""

    draining: bool
    text: Text = ""


class AppBeat(_Message, tag="app-beat"):
    """A process's figures, once a second. Counts rise for ever within its life."""

    busy: Count  # requests that it has
    served: Count
    failed: Count  # answered with 5xx
    bytes_sent: Count
    response_s: Annotated[float, Meta(ge=0)]  # the sum of the times that `response` counts
    response: Histogram
    cpu_share: Annotated[float, Meta(ge=0, le=4096)]


class Apps(_Message, tag="apps"):
    """Which apps are there? `table` is the one that the asker has."""

    table: U64 = 0


class AppRef(_Message):
    """One process of an app that takes requests. room: of them at once."""

    prefix: Name
    app: Text
    name: Name
    endpoint: Text
    room: Count
    draining: bool


class AppsAre(_Message, tag="apps-are"):
    """apps: None if the asker has them. settled: a balancer that has started a moment ago may not have heard
    of all. reserved: prefixes whose pages stay hidden while no app runs there; None from a balancer of an
    earlier release."""

    table: U64
    apps: Annotated[list[AppRef], Meta(max_length=APPS_MAX)] | None
    settled: bool = True
    reserved: Annotated[list[Name], Meta(max_length=APPS_MAX)] | None = None


class AppRequest(_Message, tag="app-request"):
    """A visitor's request, with the beginning of its body.

    call: its number, in all items that follow; never the same again on this connection.
    path: below the app's prefix, decoded. root: what comes before it in the URL.
    size: of the body; -1: not known. more: the rest of the body follows. hold: begin with an AppGo only.
    raw_path: root and path as they came, not decoded; empty if that is not told.
    websocket: it asks for one. After an answer 101, body and answer are the bytes of the connection.
    """

    call: U64
    method: Text
    scheme: Text
    host: Text
    client: Text
    root: str
    path: str
    query: str
    headers: list[tuple[str, str]]
    size: Annotated[int, Meta(ge=-1)] = 0
    data: bytes = b""
    more: bool = False
    hold: bool = False
    raw_path: str = ""
    websocket: bool = False


class AppGo(_Message, tag="app-go"):
    """Begin what was held. From now on it may have taken effect."""

    call: U64


class AppBody(_Message, tag="app-body"):
    """More of the request's body. An AppTaken says that there is room for more; 1 MiB may go before it."""

    call: U64
    data: bytes
    more: bool


class AppNext(_Message, tag="app-next"):
    """More of the answer, as soon as there is some."""

    call: U64


class AppLeave(_Message, tag="app-leave"):
    """The visitor is gone."""

    call: U64


class AppHeld(_Message, tag="app-held"):
    """The request is there, and has not begun."""

    call: U64


class AppRefused(_Message, tag="app-refused"):
    """The request has not begun here, and will not."""

    call: U64


class AppHead(_Message, tag="app-head"):
    """The answer, or its beginning. more: ask for the rest by AppNext."""

    call: U64
    status: Annotated[int, Meta(ge=100, le=999)]
    headers: list[tuple[str, str]]
    data: bytes = b""
    more: bool = False


class AppTaken(_Message, tag="app-taken"):
    call: U64


class AppPart(_Message, tag="app-part"):
    """broken: the app failed; the answer has no end."""

    call: U64
    data: bytes
    more: bool
    broken: bool = False


class AppTalk(_Message, tag="app-talk"):
    """All that an HTTP process has for a process of an app at this moment. An AppTold answers it as soon as
    there is something to tell, and within 0.2 s in any case."""

    items: list[AppRequest | AppGo | AppBody | AppNext | AppLeave]


class AppTold(_Message, tag="app-told"):
    """All that a process of an app has for the caller at this moment. busy: what it has to do for others, in
    requests."""

    items: list[AppHeld | AppRefused | AppHead | AppTaken | AppPart]
    busy: Count


# -- webserver → balancer, heartbeats -----------------------------------------------------


class Beat(_Message, tag="beat", kw_only=True):
    """A server's figures, four times a second. Counts rise for ever within one incarnation.

    Made by keywords, since two figures that were swapped would pass every check. On the wire it is an array
    in this order: a new figure goes last, with a default, and is filled in by webserver/webserver.py.
    """

    number: Count  # last change
    sums_digest: U64  # over the 256 bucket sums at that change
    served: Count  # pages
    failed: Count
    waiting: Count
    service_s: Annotated[float, Meta(ge=0, le=3600)]
    workers: Annotated[int, Meta(ge=1, le=4096)]
    bytes_stored: Count
    bytes_free: Count
    pages: Count
    visits: Count  # this period so far
    visits_last: Count  # the whole last period
    period_left_s: Seconds
    cpu_share: Annotated[float, Meta(ge=0, le=4096)]
    bytes_sent: Count
    last_write_age_s: float  # since the last good disk write; -1: none yet
    last_read_age_s: float
    damaged: Count = 0  # records set aside since the server's start
    write_wait_s: Seconds = 0.0  # how long the disk has owed an answer to the oldest write; 0: to none
    read_wait_s: Seconds = 0.0  # likewise, of reads that do not happen in the loop
    refuses: Text = ""  # what the disk refuses at once, and why, if that is the answer that it owes
    disk_full: bool = False  # it takes no new pages, whatever the quota allows


# -- codecs --------------------------------------------------------------------------------

ClientRequest = (
    Locate | Reserve | Await | Abort | Remove | List | Stat | Why | Status | NodeStats | Ping
    | Drain | Resume | Forget | Pause | Rebalance | Apps | Relay | Hold
)  # fmt: skip
BalancerReply = (
    Located | Reserved | Outcome | Listing | Stated | Because | ClusterStatus | NodeStatsAre | Maintained
    | Pong | Error | Rebalancing | AppsAre | Held
)  # fmt: skip
ServerRequest = Hello | Stored | CopyFailed | ReadCatalog | AppHello | Relayed
ServerReply = Welcome | Applied | Pong | Error | CatalogData | AppWelcome | RelayReply
PageRequest = (
    Fetch | Read | Digests | Stage | Commit | Unstage | Sums | Manifest | Verify | Doubt | NodeStats | Visits
    | Ping | Changes | Reach | Assemble
)  # fmt: skip
PageReply = (
    Fetched | ReadData | DigestList | Staged | Committed | Unstaged | SumsAre | ManifestPage | Verified
    | NodeStatsAre | Counted | Pong | Error | ChangesAre | Reached | Assembled
)  # fmt: skip
AppReply = AppTold | Error
Job = Copy | Drop

_encoder = msgspec.msgpack.Encoder()
encode = _encoder.encode

# What a decoder raises, for `except`. Texts that are not UTF-8 and nesting without end (in fields
# that are passed over, too) end in exceptions that are not msgspec's own.
MalformedMessage: Final = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)
decode_client_request = msgspec.msgpack.Decoder(ClientRequest).decode
decode_balancer_reply = msgspec.msgpack.Decoder(BalancerReply).decode
decode_server_request = msgspec.msgpack.Decoder(ServerRequest).decode
decode_server_reply = msgspec.msgpack.Decoder(ServerReply).decode
decode_page_request = msgspec.msgpack.Decoder(PageRequest).decode
decode_page_reply = msgspec.msgpack.Decoder(PageReply).decode
decode_reply = msgspec.msgpack.Decoder(BalancerReply | PageReply).decode
decode_job = msgspec.msgpack.Decoder(Job).decode
decode_any_beat = msgspec.msgpack.Decoder(Beat | AppBeat).decode
decode_talk = msgspec.msgpack.Decoder(AppTalk).decode
decode_app_reply = msgspec.msgpack.Decoder(AppReply).decode
decode_record = msgspec.msgpack.Decoder(Record).decode
decode_change = msgspec.msgpack.Decoder(Change).decode


def to_plain(message: Any) -> Any:
    """A message as dicts and lists, for --json output and logs; bytes become hex."""
    if isinstance(message, Struct):
        return {name: to_plain(getattr(message, name)) for name in message.__struct_fields__}
    if isinstance(message, bytes):
        return message.hex()
    if isinstance(message, dict):
        return {key: to_plain(value) for key, value in message.items()}
    if isinstance(message, list | tuple):
        return [to_plain(value) for value in message]
    return message
