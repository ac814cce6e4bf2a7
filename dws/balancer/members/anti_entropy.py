"""Anti-entropy: keeps the balancer's list of each web server's pages (its inventory) in sync with its disk.

The server's own list (its manifest) is divided into buckets. Their checksums are compared first, and only
buckets that differ are read, one part at a time. The first parts of a few buckets are prefetched, because a
round trip takes longer than processing a part. Both lists have the same order, so each part is compared with
one range of the inventory. If the inventory has a change number from an earlier sync, the later changes are
fetched before the checksums are compared.
"""

from itertools import filterfalse, islice

from msgspec import Struct

from dws.balancer.core.events import Ask
from dws.balancer.members.server import Server
from dws.catalog.catalog import Catalog
from dws.catalog.layout import POSITION_BYTES, position_of
from dws.protocol.config import Config
from dws.protocol.effects import Effects, Purpose
from dws.protocol.limits import MANIFEST_MAX_RECORDS
from dws.protocol.messages import (
    Applied,
    Change,
    Changes,
    ChangesAre,
    Manifest,
    ManifestPage,
    Record,
    Sums,
    SumsAre,
)
from dws.protocol.names import bucket_of, sums_digest
from patterns.snapshot import APPLY, COMPARING, EMPTY, GAP, LIVE, LOADING, Follower

#: The timeout for one part of a web server's page list, after which that part is requested again.
_TIMEOUT_S = 5.0
_RETRY_S = 0.2
#: The number of sections (hash buckets) of a web server's page list whose first part is prefetched.
_AHEAD = 4
_AFTER_BUCKET = b"\xff" * POSITION_BYTES


class Summing(Purpose, frozen=True):
    """Identifies a request for checksums of a web server's page list. `comparison` numbers the attempts to
    sync that list, so that late replies to an earlier attempt are ignored."""

    server: int
    comparison: int


class Reading(Purpose, frozen=True):
    """Identifies a request for a part of a web server's page list that differs from the balancer's copy."""

    server: int
    comparison: int
    bucket: int = 0
    after: bytes = b""


class Catching(Purpose, frozen=True):
    """Identifies a request for the pages that a web server stored or deleted since it was last in sync."""

    server: int
    comparison: int


class _Session(Struct):
    follower: Follower
    incarnation: int = 0
    asked: int = 0  # the number of the current comparison; replies to earlier ones are ignored
    to_ask: list[int] = []  # differing buckets not yet requested, the next one last
    ahead: dict[int, ManifestPage] = {}  # prefetched first pages of later buckets
    cursor: bytes = b""
    compared_until: bytes = b""  # the position in the inventory that corresponds to `cursor`
    unread: set[int] = set()  # differing buckets of which no part has been applied
    retry_at: float | None = None
    shown: int = -1  # the last change applied to the inventory while catching up
    awaited: SumsAre | None = None  # checksums to compare once the inventory has reached their change number
    digest: tuple[int, int] = (-1, 0)  # (change number, digest of our checksums at that change)


class AntiEntropy:
    """Keeps the balancer's list of the pages on each web server in sync with that server's disk."""

    def __init__(self, catalog: Catalog, config: Config) -> None:
        self._catalog = catalog
        self._config = config
        self._sessions: dict[int, _Session] = {}

    def add_server(self, number: int) -> None:
        self._sessions.setdefault(number, _Session(Follower(self._config.behind_s)))

    def is_live(self, number: int) -> bool:
        return self._sessions[number].follower.state == LIVE

    def has_begun(self, number: int) -> bool:
        """Return True if the sync of this web server's page list is running or has finished."""
        return self._sessions[number].follower.state != EMPTY

    def applied(self, number: int) -> int:
        """Return the number of a web server's last change applied to the catalog (-1: not in sync)."""
        follower = self._sessions[number].follower
        return follower.applied if follower.state == LIVE else -1

    def begin(self, server: Server, *, catch_up: bool = True) -> Effects:
        """Start syncing a web server's page list, after it registers, comes back or its checksum differs.
        Without `catch_up`, compare the checksums at once instead of first asking for recent changes."""
        session = self._sessions[server.number]
        session.incarnation = server.incarnation
        session.follower.begin()
        session.retry_at = None
        session.unread = set()
        session.digest = (-1, 0)
        session.to_ask = []
        session.ahead = {}
        session.asked += 1
        session.shown = self._catalog.inventories[server.number].change_number if catch_up else -1
        session.awaited = None
        if session.shown >= 0:
            return [self._ask(server.number, session, Changes(session.incarnation, session.shown))]
        return [self._ask(server.number, session, Sums(session.incarnation))]

    def stop(self, number: int) -> None:
        """Stop syncing a dead web server's page list, and ignore its pending replies."""
        session = self._sessions[number]
        session.follower.reset()
        session.asked += 1
        session.retry_at = None

    def caught_up(
        self, number: int, asked: int, answer: ChangesAre, now: float
    ) -> tuple[Effects, list[Change]]:
        """Apply a web server's recent writes and deletions to the balancer's list of its pages. Return the
        next request, and the changes that were applied."""
        session = self._sessions[number]
        if asked != session.asked or session.follower.state != COMPARING:
            return [], []
        # If the server's checksums have already arrived, stop at the change that they describe.
        until = session.awaited.number if session.awaited is not None else answer.number
        changes = [change for change in answer.changes if session.shown < change.number <= until]
        for change in changes:
            self._apply(number, change, now)
            session.shown = change.number
        if changes and session.shown < until:
            return [self._ask(number, session, Changes(session.incarnation, session.shown))], changes
        if session.awaited is None:
            return [self._ask(number, session, Sums(session.incarnation))], changes
        session.shown = -1
        return self.sums(number, asked, session.awaited), changes

    def sums(self, number: int, asked: int, answer: SumsAre) -> Effects:
        session = self._sessions[number]
        if asked != session.asked or session.follower.state != COMPARING:
            return []
        if 0 <= session.shown < answer.number:
            # Catch up first. Comparing now would read whole buckets just to find a few new ones.
            session.awaited = answer
            return [self._ask(number, session, Changes(session.incarnation, session.shown))]
        session.shown, session.awaited = -1, None
        ours = self._catalog.inventories[number].sums
        differing = [bucket for bucket in range(len(ours)) if ours[bucket] != answer.sums[bucket]]
        session.unread = set(differing)
        session.follower.compare(answer.number, differing)
        session.cursor = b""
        session.to_ask = differing[::-1]
        self._note_progress(number)
        return [effect for _ in range(_AHEAD) for effect in self._ask_ahead(number, session)]

    def page(self, number: int, asked: int, answer: ManifestPage, now: float) -> tuple[Effects, str]:
        """Process one part of a web server's page list. Return the next requests, and a description of any
        record that was skipped for being in the wrong bucket. Other invalid replies cause a retry."""
        session = self._sessions[number]
        if asked != session.asked or session.follower.state != LOADING:
            return [], ""
        if answer.bucket != session.follower.part:
            if answer.bucket in session.unread and answer.bucket not in (*session.to_ask, *session.ahead):
                session.ahead[answer.bucket] = answer
            else:
                # An unrequested or duplicate bucket: the requested one will never arrive, so retry.
                self.unanswered(number, asked, now)
            return [], ""
        effects: Effects = []
        misplaced = ""
        page: ManifestPage | None = answer
        while page is not None:
            if page.after and page.after <= session.cursor:
                # A cursor that does not advance would loop forever.
                self.unanswered(number, asked, now)
                break
            records, elsewhere = _in_bucket(page)
            misplaced = elsewhere or misplaced
            effects += self._apply_page(number, session, page, records, now)
            part = session.follower.part
            page = session.ahead.pop(part, None) if part != page.bucket else None
        return effects, misplaced

    def _apply_page(
        self, number: int, session: _Session, page: ManifestPage, records: list[Record], now: float
    ) -> Effects:
        """Merge one part of a web server's page list into the balancer's copy. Return the next request."""
        inventory, bucket = self._catalog.inventories[number], bytes([page.bucket])
        session.unread.discard(page.bucket)
        start, end = session.compared_until if session.cursor else bucket, bucket + _AFTER_BUCKET
        if page.after:
            # A part ends with its last record, so that a wrong cursor removes nothing.
            end = max(start, position_of(records[-1].name, records[-1].version) + b"\0") if records else start
        # An empty bucket has the checksum 0, which saves a search in each of the server's placement groups.
        known = inventory.held_between(start, end) if inventory.sums[page.bucket] else ()
        listed = {(record.name, record.version) for record in records}
        gone = list(islice(filterfalse(listed.__contains__, known), MANIFEST_MAX_RECORDS))
        inventory.release_all(gone)
        inventory.hold_all(records, now)
        # A server may have lost any number of pages in this range. It is then compared again.
        if len(gone) < MANIFEST_MAX_RECORDS:
            session.cursor, session.compared_until = page.after, end
        if page.after or len(gone) == MANIFEST_MAX_RECORDS:
            return [self._read(Reading(number, session.asked, page.bucket, session.cursor))]
        session.follower.loaded()
        self._note_progress(number)
        return self._ask_ahead(number, session)

    def _note_progress(self, number: int) -> None:
        self._catalog.inventories[number].change_number = self.applied(number)

    def timed_out(self, part: Reading) -> Effects:
        """Request a part of a page list again. If timeouts started over, a long sync might never end."""
        session = self._sessions[part.server]
        is_wanted = part.comparison == session.asked and session.follower.state == LOADING
        return [self._read(part)] if is_wanted else []

    def unanswered(self, number: int, asked: int, now: float) -> None:
        session = self._sessions[number]
        if asked == session.asked and session.follower.state in (COMPARING, LOADING):
            session.retry_at = now + _RETRY_S

    def retry(self, server: Server, now: float) -> Effects:
        session = self._sessions[server.number]
        if session.retry_at is None or now < session.retry_at:
            return []
        # Servers of the first release reject a request for changes, so it must not be repeated for ever.
        return self.begin(server, catch_up=False)

    def _ask_ahead(self, number: int, session: _Session) -> Effects:
        """Start reading the next section (bucket) of a web server's page list whose checksum differs."""
        if not session.to_ask:
            return []
        return [self._read(Reading(number, session.asked, session.to_ask.pop(), b""))]

    def _read(self, part: Reading) -> Ask:
        incarnation = self._sessions[part.server].incarnation
        request = Manifest(incarnation, part.bucket, part.after, MANIFEST_MAX_RECORDS)
        return Ask(part.server, request, part, _TIMEOUT_S)

    def _ask(self, number: int, session: _Session, request: Sums | Changes) -> Ask:
        purpose = Summing if isinstance(request, Sums) else Catching
        return Ask(number, request, purpose(number, session.asked), _TIMEOUT_S)

    def stored(
        self, number: int, incarnation: int, changes: list[Change], now: float
    ) -> tuple[Applied, list[Change]]:
        """Apply a web server's reported writes and deletions to the catalog, in order and without duplicates.
        Return the acknowledgement for the server, and the changes that were applied."""
        session = self._sessions[number]
        follower = session.follower
        fresh: list[Change] = []
        if incarnation != session.incarnation or follower.state != LIVE:
            return Applied(-1), fresh
        for change in changes:
            verdict = follower.update(change.number)
            if verdict == GAP:
                break
            if verdict == APPLY:
                self._apply(number, change, now)
                fresh.append(change)
        return Applied(follower.applied), fresh

    def followed(self, number: int) -> int:
        """Return the change after which `follow` continues, or -1 if it cannot."""
        follower = self._sessions[number].follower
        return follower.applied if follower.state in (LOADING, LIVE) else -1

    def follow(self, server: Server, changes: list[Change], now: float) -> None:
        """Apply a web server's changes on a standby, also while its page list is being read.

        The leader keeps writing to that server, which would forget those changes before a long reading ends.
        A part of the list that was in transit may undo one. The next heartbeat then shows a wrong bucket.
        """
        follower = self._sessions[server.number].follower
        if follower.state != LOADING:
            self.stored(server.number, server.incarnation, changes, now)
            return
        for change in changes:
            if change.number == follower.applied + 1:
                self._apply(server.number, change, now)
                follower.applied = change.number

    def _apply(self, number: int, change: Change, now: float) -> None:
        inventory = self._catalog.inventories[number]
        inventory.release_all([(each.name, each.version) for each in change.dropped])
        inventory.hold_all(change.added, now)
        inventory.change_number = change.number

    def beat(self, server: Server, number: int, digest: int, now: float) -> Effects:
        """Resync a web server's page list if the checksum in its heartbeat differs from the balancer's."""
        session = self._sessions[server.number]
        if session.follower.state != LIVE:
            return []  # a partly loaded inventory has no checksums worth comparing or caching
        agrees = True
        if number == session.follower.applied:
            if session.digest[0] != number:
                session.digest = (number, sums_digest(self._catalog.inventories[server.number].sums))
            agrees = session.digest[1] == digest
        if session.follower.seen(number, agrees, now):
            # Unless the checksums are known to differ, the server's latest changes are probably just delayed.
            # Fetch them first, because a checksum mismatch makes the server list whole buckets.
            return self.begin(server, catch_up=agrees)
        return []

    def check(self) -> None:
        for session in self._sessions.values():
            session.follower.check()


def _in_bucket(page: ManifestPage) -> tuple[list[Record], str]:
    """Return the records in a part of a web server's page list that belong in its section (hash bucket), and
    a description of any record that does not."""
    buckets = {bucket_of(record.version) for record in page.records}
    if buckets <= {page.bucket}:
        return page.records, ""
    records = [record for record in page.records if bucket_of(record.version) == page.bucket]
    others = [record for record in page.records if bucket_of(record.version) != page.bucket]
    return records, f"{others[-1].name} in bucket {page.bucket}"
