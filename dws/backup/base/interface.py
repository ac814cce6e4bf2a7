"""The operations on the backups in one place, and the rules that plain and encrypted backups share."""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, time, timedelta
from itertools import pairwise
from pathlib import Path
from typing import BinaryIO, Final, Protocol

from msgspec import Struct

from dws.backup.base.manifest import BackupEntry, BackupFooter, BackupHeader, Dispute
from dws.backup.stores.interface import StoreError
from dws.client.download import Page
from dws.errors import ConfigError, DwsError, IntegrityError
from dws.primitives.stored_times import is_misdated
from dws.runtime.spill import difference, spilled_set
from dws.sdk.client import Client, Progress
from dws.tenancy.records.backups import BucketReport

#: If the gap before the newest backup is longer than this, the clock may have jumped ahead.
PAUSE_MAX_S: Final = 62 * 86_400


class Retention(Struct, frozen=True):
    """How many backups to keep: the `last` ones, and the newest one of so many days, weeks and months.

    Periods are in UTC. Only those that have a backup count, so a pause in backups deletes nothing.
    The backup named `all_until`, and all earlier ones, are kept too.
    """

    last: int = 0
    daily: int = 0
    weekly: int = 0
    monthly: int = 0
    all_until: str = ""

    def kept(
        self, backups: Iterable[str], time_of: Callable[[str], datetime] = datetime.fromisoformat
    ) -> set[str]:
        """Return the names of the backups to keep. The newest one is always among them."""
        names = sorted(backups)
        kept = set(names[-max(self.last, 1) :]) | {name for name in names if name <= self.all_until}
        times = {name: time_of(name) for name in names} if self.daily or self.weekly or self.monthly else {}
        jumps = _count_jumps([at.timestamp() for at in times.values()])
        for count, period in ((self.daily, "%Y-%m-%d"), (self.weekly, "%G-%V"), (self.monthly, "%Y-%m")):
            if count:
                newest = {at.strftime(period): name for name, at in times.items()}
                # A backup with a wrong date takes up a slot, so keep an extra one for each clock jump.
                kept.update(sorted(newest.values())[-count - min(jumps, count) :])
        return kept


def _count_jumps(times: list[float]) -> int:
    """Return the number of backward clock jumps between backups, plus one if the last gap is very long."""
    may_be_ahead = len(times) > 1 and is_misdated(times[-1], times[-2], PAUSE_MAX_S)
    return sum(is_misdated(earlier, later) for earlier, later in pairwise(times)) + may_be_ahead


#: A backup is named after its time, so names sort chronologically.
_NAME: Final = "%Y%m%dT%H%M%SZ"

#: Writes a page's content to a stream, and returns the page.
Download = Callable[[BinaryIO], Page]


class Reporter(Protocol):
    """A receiver of progress and messages, such as a progress bar. Page names in messages are not escaped."""

    def begin(self, label: str, total: int = 0, total_bytes: int = 0, *, unit: str = "file") -> None: ...
    def advance(self, items: int = 1, size_bytes: int = 0) -> None: ...
    def __call__(self, update: Progress) -> None: ...
    def say(self, text: str) -> None: ...
    def warn(self, text: str) -> None: ...


class BackupRunning(ConfigError):
    """Another process is writing backups to the same place."""


class DamagedManifest(DwsError):
    """A line of a plain backup's manifest cannot be decoded."""


class SideChecks:
    """The failures of the steps that a new backup does not depend on, such as reading back a sample.

    A run with such a failure stores its backup, and prunes nothing.

    Attributes:
        failed: The first error of each failed step.
    """

    def __init__(self) -> None:
        self.failed: dict[str, str] = {}

    @contextmanager
    def attempt(self, step: str) -> Iterator[None]:
        """Run a block, and record an error of the store instead of raising it. `step` precedes "failed"."""
        try:
            yield
        except (StoreError, OSError) as error:
            self.failed.setdefault(step, str(error))

    @property
    def problems(self) -> tuple[str, ...]:
        return tuple(
            f"{step} failed, so the old backups stay beside the new one: {error}"
            for step, error in self.failed.items()
        )


class Backups(ABC):
    """The manifests of the backups in one place.

    Attributes:
        location: The path or URL, for messages.
        on_read: Called with the number of manifest lines read since the last call, to show progress.
    """

    def __init__(self, location: str) -> None:
        self.location = location
        self.on_read: Callable[[int], None] = lambda lines: None

    @abstractmethod
    def backups(self) -> list[str]:
        """Return the backup names, oldest first."""

    @abstractmethod
    def versions(self, backup: str) -> Iterator[BackupEntry]:
        """Yield the same as `entries`, and also the older versions."""

    @abstractmethod
    def end(self, backup: str) -> BackupFooter:
        """Return the footer of a backup's manifest."""

    @abstractmethod
    def cluster(self, backup: str) -> str:
        """Return the id, in hex, of the cluster that a backup was made of."""

    @abstractmethod
    def unreadable(self, backup: str) -> Iterator[BackupEntry]:
        """Yield the versions that a backup lists without content, because the cluster could not read them."""

    @abstractmethod
    def baseline(self) -> str:
        """Return the name of the backup that new backups are compared with, or "" if none is set."""

    @abstractmethod
    def dispute(self) -> Dispute | None:
        """Return the note of the last cluster that was refused although it had unsaved pages."""

    @abstractmethod
    def has(self, digest: str) -> bool:
        """Return True if the content with this digest is stored."""

    def missing(self) -> list[str]:
        """Return the backups that something other than pruning has deleted, if the format can tell."""
        return []

    def time_of(self, backup: str) -> datetime:
        """Return a backup's creation time. Its name shows a later time if it follows a misdated backup."""
        try:
            made_at = self.end(backup).made_at
        except (IntegrityError, DamagedManifest):
            made_at = 0  # the backup's own checks report damage, which must not affect the other backups
        return datetime.fromtimestamp(made_at, UTC) if made_at else datetime.fromisoformat(backup)

    def chosen(self, at: str = "") -> str:
        """Return the newest backup, or the newest taken at or before the time `at`. Raises ConfigError."""
        backups = self.backups()
        if not backups:
            raise ConfigError(f"{self.location} has no backup yet")
        if not at:
            return backups[-1]
        if (until := _until(at)) in backups:
            return until
        by_then = [(made, it) for it in backups if (made := self.time_of(it).strftime(_NAME)) <= until]
        if not by_then:
            raise ConfigError(f"{self.location} has no backup from {at} or earlier; oldest: {backups[0]}")
        return max(by_then)[1]

    def entries(self, backup: str) -> Iterator[BackupEntry]:
        """Yield the current pages of a backup. Raises DwsError if its manifest is damaged or incomplete."""
        return (entry for entry in self.versions(backup) if entry.is_current)

    def dropped_max(self, old: str, new: str) -> int:
        """Return a quick upper bound of the number of pages that backup `old` has and backup `new` lacks.

        Pages that are out of name order may be counted in error. Raises DwsError if a manifest is damaged.
        """
        names = (entry.name for entry in self.entries(new))
        name, dropped = next(names, None), 0
        for entry in self.entries(old):
            while name is not None and name < entry.name:
                name = next(names, None)
            dropped += name != entry.name
        deque(names, 0)  # the rest of the manifest may be damaged
        return dropped


class BackupReader(Backups):
    """Backups with their content. Reading content that is missing or damaged raises IntegrityError."""

    def select(self, backup: str) -> None:
        """Choose the backup whose content is read from now on."""

    def check_manifest(self, backup: str) -> None:
        """Raise IntegrityError, with a remedy, if a backup's manifest cannot be opened."""
        try:
            next(self.versions(backup), None)
        except IntegrityError as error:
            remedy = "`dws restore --verify` shows the intact backups, and --at chooses one"
            raise IntegrityError(f"backup {backup} cannot be read: {error}; {remedy}") from None

    def lacking(self, digests: Iterable[str]) -> set[str]:
        """Return those digests whose content is not stored."""
        return {digest for digest in digests if not self.has(digest)}

    def read_many(self, digests: Iterable[str]) -> dict[str, bytes]:
        """Return the content that is faster to read together, by digest. Damaged content is left out."""
        return {}

    def key_file(self, backup: str) -> str:
        """Return the text of the cluster's key file, or "" if the backup does not have it."""
        return ""

    def roster(self, backup: str) -> bytes:
        """Return the page with the cluster's hosts and shared settings, or b"" if the backup lacks it."""
        return b""

    def copy_id(self, digest: str) -> bytes:
        """Return a hash that is equal in two backups if they share one stored copy of this content."""
        return bytes.fromhex(digest)

    @abstractmethod
    def read(self, digest: str) -> bytes:
        """Return the content with this digest."""

    @abstractmethod
    def check(self, digest: str) -> object:
        """Read and verify content of any size."""

    @abstractmethod
    def large_source(self, digest: str) -> bytes | Path | Iterator[bytes]:
        """Return content of any size. An iterator reports damage only when it is read."""


class BackupWriter(Backups):
    """Backups that this process has locked for writing.

    Attributes:
        new_bytes: The size of the content that was added.
        damaged: The names of the stored objects that were found to be missing or damaged.
        checks: The failures that did not stop the backup.
        bucket: What the store does with the backups, if `protect` has found that out.
    """

    def __init__(self, location: str) -> None:
        super().__init__(location)
        self.new_bytes = 0
        self.damaged: list[str] = []
        self.checks = SideChecks()
        self.bucket: BucketReport | None = None

    @abstractmethod
    def prepare(self, reporter: Reporter, *, verify: bool) -> None:
        """Check a sample of the stored content, or with `verify` all. Damaged content will be saved again."""

    @abstractmethod
    def add(self, data: bytes) -> str:
        """Store content, unless it is stored already, and return its digest."""

    @abstractmethod
    def receive(self, download: Download) -> Page:
        """Store content of any size."""

    @abstractmethod
    def write_manifest(
        self, cluster: str, entries: Iterator[BackupEntry]
    ) -> tuple[BackupHeader, BackupFooter]:
        """Write the draft of a manifest in place of any earlier draft. Pass the result to `finish`."""

    @abstractmethod
    def finish(self, head: BackupHeader, end: BackupFooter) -> str:
        """Make the added content durable, and then publish the manifest. Return the backup's name."""

    @abstractmethod
    def set_baseline(self, backup: str) -> None:
        """Durably store the name of the backup that later backups are compared with."""

    @abstractmethod
    def set_dispute(self, dispute: Dispute) -> None:
        """Durably replace the note that `dispute` returns."""

    @abstractmethod
    def _delete(self, old: list[str], kept: set[str]) -> None:
        """Delete the `old` backups, and then the content that no `kept` backup needs."""

    def is_stored_in(self, client: Client) -> bool:
        """Return True if the target is a bucket of this cluster."""
        return False

    def is_own_page(self, name: str) -> bool:
        """Return True if a page of the cluster that holds the target is a part of these backups."""
        return False

    def attach_roster(self, page: bytes) -> None:
        """Save the roster for a recovery, if the format has a place for it."""

    def protect(self, reporter: Reporter) -> None:
        """Record which backups exist, and extend their Object Lock, if the format and the store can."""

    def unrepaired(self) -> list[str]:
        """Return the damaged objects that older backups still lack after a new backup."""
        return self.damaged

    def keep(self, retention: Retention) -> int:
        """Delete the backups that `retention` does not keep, and return their number.

        The last backup that has a page which a kept backup could not read stays too.
        """
        backups = self.backups()
        kept = retention.kept(backups, self.time_of)
        kept |= set(self._last_with_unreadable(kept))
        old = [backup for backup in backups if backup not in kept]
        if old:
            self._delete(old, kept)
        return len(old)

    def _last_with_unreadable(self, partial: Iterable[str]) -> Iterator[str]:
        """Yield the newest backups that have the pages which the `partial` backups could not read."""
        unread = (entry.name for backup in partial for entry in self.unreadable(backup) if entry.is_current)
        lacking: Collection[str] = spilled_set(unread)
        for backup in reversed(self.backups()):
            if not lacking:
                return
            rest = difference(lacking, (it.name for it in self._saved_entries(backup)))
            if len(rest) < len(lacking):
                lacking = rest
                yield backup

    def _saved_entries(self, backup: str) -> Iterator[BackupEntry]:
        """Yield the current pages of a backup whose content is stored."""
        return (entry for entry in self.entries(backup) if self.has(entry.digest))

    def _new_name(self, end: BackupFooter) -> str:
        """Return the name for a new backup. If the name is misdated, record the time in the footer `end`."""
        now = datetime.now(UTC)
        backup = now.strftime(_NAME)
        # The new backup must sort last even if the clock went back, or `keep` would delete it.
        if backup <= (newest := max(self.backups(), default="")):
            backup = (datetime.fromisoformat(newest) + timedelta(seconds=1)).strftime(_NAME)
        if is_misdated(datetime.fromisoformat(backup).timestamp(), now.timestamp()):
            end.made_at = int(now.timestamp())
        return backup


def _until(text: str) -> str:
    """Convert an ISO time (UTC by default) to a backup name. A date alone means the end of that day."""
    try:
        moment = datetime.fromisoformat(text.strip())
    except ValueError:
        raise ConfigError(f"invalid time {text!r}: use the form 2026-12-18 or 2026-12-18T14:30") from None
    if len(text.strip()) <= len("2026-12-18"):
        moment = datetime.combine(moment, time.max)
    return (moment if moment.tzinfo else moment.replace(tzinfo=UTC)).astimezone(UTC).strftime(_NAME)
