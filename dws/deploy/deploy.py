"""Runs a deploy: take the deploy lock, upload missing files, publish the release, delete unused files.

Visitors see no change before the atomic publish step. A deploy that the cluster refuses deletes its files.
Those of an interrupted deploy wait for the next attempt until their claim expires (see store.py).

An edit is a deploy whose contents differ from those of an earlier release in a few files.
"""

import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import chain
from math import inf
from pathlib import Path
from typing import Final, Protocol

from blake3 import blake3
from msgspec.structs import replace

from dws.access.guard_files import is_password_file
from dws.access.hidden_files import is_hidden
from dws.access.password_lines import may_set_passwords, restricts_access
from dws.access.site_rules import FILE_MAX_BYTES
from dws.client.batching.spreading import SplitBudget
from dws.client.results import Progress
from dws.deploy.blobs import ReleaseFile
from dws.deploy.project import read_rules
from dws.deploy.review import file_hazards, head_bytes
from dws.deploy.rule_files import RULE_PATHS, RuleChanges, check_text, rule_changes, with_old_section
from dws.deploy.store import (
    STORE_MAX_BYTES,
    TURN_S,
    Adopt,
    DryRun,
    EndTurn,
    Look,
    PublishRelease,
    ReleaseStore,
    Show,
    Step,
    StepResult,
    Store,
    Sweep,
    TakeTurn,
)
from dws.errors import (
    BadRequest,
    Conflict,
    DwsError,
    Full,
    NeverStored,
    NotFound,
    OutcomeUnknown,
    OverBound,
    Refused,
    TimedOut,
    TooFewServers,
    TryAgain,
    Unreachable,
)
from dws.hazards import Confirm, Consent, Hazard, confirming
from dws.primitives.plurals import names_text
from dws.protocol.limits import ANY_CASE_MAX_FILES, CHUNK_BYTES, KIB
from dws.protocol.names import check_path
from dws.protocol.releases import File, SiteState, blob_name, check_count, pack_manifest
from dws.protocol.urls import SUFFIXES, is_rules_file
from dws.sdk.calls import IsWanted, upload_batches
from dws.sdk.client import Client, calls_of
from dws.sdk.inputs.file_scan import HiddenFiles, IncludeHidden, PlannedFile, digest_of
from dws.sdk.transport.dispatcher import Result
from dws.sdk.transport.thread_runner import complete

CLEANUP_FAILED: Final = "cleanup failed, so unused files stay until the next deploy"
_WAIT_MAX_S: Final = 1800.0
_PAUSE_S: Final = 0.2
_BATCH_MIN_BYTES: Final = 256 * KIB
_BATCH_S: Final = 3.0
#: The manifest, its parts and the files take one round each, and again if a stalled deploy deleted them.
_ROUNDS_MAX: Final = 6


class Link(Protocol):
    """A thread-safe connection for the requests of one site's deploy, either direct or through a gateway.

    A request is retried for `timeout_s` from its start, and for at least `outage_s` from its first failure.
    """

    timeout_s: float
    outage_s: float

    def take(self, step: Step) -> StepResult: ...
    def store_large(self, digest: bytes, path: Path) -> None: ...


class ClientLink:
    """Sends a deploy's requests (lock, upload, publish) directly to the cluster, without a gateway."""

    def __init__(
        self, client: Client, site: str, known: Mapping[bytes, bytes] | None = None,
        is_wanted: IsWanted = None, key_name: str | None = None,
        check_base: Callable[[SiteState], None] | None = None,
    ) -> None:  # fmt: skip
        self.timeout_s = client.timeout_s
        self.outage_s = 0.0  # The client has already retried a request that fails.
        self._store = ReleaseStore(calls_of(client), site, known, is_wanted, key_name, check_base)

    def take(self, step: Step) -> StepResult:
        return complete(self._store.take(step))

    def store_large(self, digest: bytes, path: Path) -> None:
        complete(self._store.store_large(digest, path))


def take(link: Link, step: Step) -> StepResult:
    """Send one deploy request, and retry it after transient errors."""
    return _retried(partial(link.take, step), link)


def activate(link: Link, step: PublishRelease | Show | DryRun, confirm: Confirm | None) -> StepResult:
    """Send a request that may activate a release. Raises Unsafe unless its hazards are accepted."""
    change = step.publish if isinstance(step, DryRun) else step

    def send(consent: Consent) -> StepResult:
        sent = replace(change, consent=consent)
        return take(link, replace(step, publish=sent) if isinstance(step, DryRun) else sent)

    return confirming(send, change.consent or Consent(), confirm)


def rehearse(link: Link, contents: "Contents", step: PublishRelease) -> StepResult:
    """Return the reply that a deploy would get, and store nothing."""
    blobs, remedy = contents.reviewed_blobs(), "use an admin key, or deploy a preview instead"
    if not isinstance(link, ClientLink) and (size_bytes := sum(map(len, blobs.values()))) > STORE_MAX_BYTES:
        size = f"{size_bytes:,} bytes (limit: {STORE_MAX_BYTES:,})"
        raise OverBound(f"the site's file list is too large for a dry run at a gateway: {size}; {remedy}")
    return activate(link, DryRun(step, blobs), None)


class Contents:
    """The files and manifest of a release. The constructor reads every file once, to hash it.

    It also translates `netlify.toml`, and raises BadRequest if that file's protection cannot be applied.

    Args:
        kept: The files of an earlier release, by path. They stay unless `plan` replaces them.
        read: Returns the content of a kept file.
    """

    def __init__(
        self, site: str, plan: Sequence[PlannedFile], kept: Mapping[str, File] | None = None,
        read: Callable[[File], bytes] | None = None,
    ) -> None:  # fmt: skip
        self.site = site
        self.sources: dict[bytes, PlannedFile] = {}
        new = {planned.name.removeprefix(site): planned for planned in plan}
        check_count(len(new))
        files = dict(kept or {})
        written, left_out, self.warnings = _rule_changes(new, files, read)
        for path in left_out:
            files.pop(path, None)
        files |= {path: File(blake3(data).digest(), len(data)) for path, data in written.items()}
        self._new = {path: it for path, it in new.items() if path not in written and path not in left_out}
        for path, planned in self._new.items():
            check_path(site, path)
            if not (may_set_passwords(path) and restricts_access(path, read_rules(planned.path))):
                files[path] = File(digest_of(planned.path), planned.size)
                self.sources[files[path].digest] = planned
        kept_rules = (it for it in files if is_password_file(it) and it not in self._new)
        self._rules = {it: written[it] if it in written else _read_kept(files[it], read) for it in kept_rules}
        check_count(len(files))
        if len(files) > ANY_CASE_MAX_FILES and any(it != it.lower() for it in files if it.endswith(".html")):
            self.warnings.append(
                "pages with capitals in their paths do not answer at Netlify's lower-case URLs in a site of"
                f" more than {ANY_CASE_MAX_FILES:,} files; add redirects for them if you have such links"
            )
        self.files = files
        self.manifest, blobs = pack_manifest(files)
        self.parts = [it for it in blobs if it != self.manifest]
        self.manifest_blobs = blobs | {files[path].digest: data for path, data in written.items()}
        """The blobs that are not on disk: the manifest, its parts and the generated rule files."""
        self.metadata = {*blobs, *(file.digest for path, file in files.items() if is_rules_file(path))}
        """The blobs that a gateway needs before it can serve any file."""

    def hazards(self, reviewed: Mapping[str, File]) -> list[Hazard]:
        """Return the `file_hazards` of the new files, except those that an earlier deploy has reviewed."""
        heads = (
            (path, planned.head(head_bytes(path))) for path, planned in self._new.items()
            if may_set_passwords(path) or reviewed.get(path) != self.files[path]
        )  # fmt: skip
        return file_hazards(self.site, chain(self._rules.items(), heads), self.files)

    def reviewed_blobs(self) -> dict[bytes, bytes]:
        """Return the blobs that a comparison with the live site reads: the file list and the rule files."""
        rules = {it.digest for path, it in self.files.items() if is_password_file(path) or path in RULE_PATHS}
        on_disk = {it: read_rules(self.sources[it].path) for it in rules & self.sources.keys()}
        return on_disk | self.manifest_blobs

    def size_of(self, digest: bytes) -> int:
        return self.sources[digest].size if digest in self.sources else len(self.manifest_blobs[digest])

    def among(self, digests: Sequence[bytes]) -> list[bytes]:
        return [each for each in digests if each in self.sources or each in self.manifest_blobs]


def _read_kept(file: File, read: Callable[[File], bytes] | None) -> bytes:
    assert read is not None
    # The content of a rule file that is too large is never used.
    return read(file) if file.size <= FILE_MAX_BYTES else b" " * (FILE_MAX_BYTES + 1)


def _rule_changes(
    new: Mapping[str, PlannedFile], kept: Mapping[str, File], read: Callable[[File], bytes] | None
) -> RuleChanges:
    """Return the changes to a release's rule files. One that replaces a kept one inherits its section."""

    def content(path: str) -> bytes:
        if path in written:
            return written[path]
        return read_rules(new[path].path) if path in new else _read_kept(kept[path], read)

    for path in filter(is_rules_file, new):
        check_text(path, read_rules(new[path].path), path[1:])
    written: dict[str, bytes] = {}
    for path in RULE_PATHS:
        if path in new and path in kept:
            if data := with_old_section(path, _read_kept(kept[path], read), content(path)):
                written[path] = data
    advice = "to remove them, delete only the lines between the two comments"
    notes = [f"{path[1:]} keeps its rules from netlify.toml; {advice}" for path in written]
    changes = rule_changes(new.keys() | kept.keys(), content)
    return RuleChanges(written | changes.written, changes.left_out, notes + changes.warnings)


class DeployLock:
    """The lock that queues the deploys of a site. `tell` receives messages for the user."""

    def __init__(self, link: Link, tell: Callable[[str], None]) -> None:
        self._link = link
        self._report = tell

    @contextmanager
    def held(self, turn: TakeTurn) -> Iterator[None]:
        """Wait for the lock, and keep it for the duration of the block."""
        self._acquire_lock(turn)
        # After any other error the cluster may be unreachable, so the lock is left to expire.
        try:
            with self._renewing_lock(turn):
                yield
        except (KeyboardInterrupt, Conflict, Full, Refused, TooFewServers):
            self._release_lock(turn)
            raise
        self._release_lock(turn)

    def _release_lock(self, turn: TakeTurn) -> None:
        consequence = f"cannot release the deploy lock; the next deploy waits up to {TURN_S:.0f} s"
        with not_fatal(self._report, consequence):
            if waiting := self._link.take(EndTurn(turn.secret)).other:
                self._report(f"a deploy by {waiting} was waiting for this one and runs next")

    def _acquire_lock(self, turn: TakeTurn) -> None:
        deadline, last_holder = time.monotonic() + _WAIT_MAX_S, ""
        while holder := take(self._link, turn).other:
            if time.monotonic() > deadline:
                raise TimedOut(f"timed out after {_WAIT_MAX_S:.0f} s waiting for other deploys; nothing sent")
            if holder != last_holder:
                self._report(f"waiting for the deploy by {holder} to finish")
                last_holder = holder
            time.sleep(_PAUSE_S)

    @contextmanager
    def _renewing_lock(self, turn: TakeTurn) -> Iterator[None]:
        is_over = threading.Event()

        def renew() -> None:
            while not is_over.wait(TURN_S / 4):
                with not_fatal(self._report, "cannot renew the deploy lock; another deploy may start early"):
                    take(self._link, turn)

        renewer = threading.Thread(target=renew, name="turn", daemon=True)
        renewer.start()
        try:
            yield
        finally:
            is_over.set()
        renewer.join()  # skipped after a failure: the thread may be waiting for an unreachable cluster


@contextmanager
def not_fatal(tell: Callable[[str], None], consequence: str) -> Iterator[None]:
    """Report a DwsError with its consequence, instead of raising it."""
    try:
        yield
    except DwsError as error:
        tell(f"{consequence}: {error}")


class Deploy:
    """Uploads a site's files and publishes them as a release. `tell` receives messages for the user."""

    def __init__(
        self, link: Link, contents: Contents, tell: Callable[[str], None],
        on_progress: Callable[[Progress], None], confirm: Confirm | None = None,
    ) -> None:  # fmt: skip
        self.sent_files = 0
        self.sent_bytes = 0
        """The number of bytes that the deploy has uploaded, including the release's file list."""
        self.published = StepResult()
        """The reply to the request that published the release."""
        self._confirm = confirm
        self._link = link
        self._contents = contents
        self._report = tell
        self._on_progress = on_progress

    def run(self, publish: PublishRelease) -> tuple[SiteState, SiteState]:
        """Run the deploy, and return the site's list of releases from before and after it."""
        for warning in self._contents.warnings:
            self._report(warning)
        with DeployLock(self._link, self._report).held(TakeTurn(publish.secret, publish.by)):
            try:
                before, state = take(self._link, Look()).state, self._publish(publish)
            except (Full, Refused):
                # The files that were uploaded would leave no space for a smaller deploy.
                with not_fatal(self._report, CLEANUP_FAILED):
                    take(self._link, Sweep())
                raise
            with not_fatal(self._report, CLEANUP_FAILED):
                if lost := self._contents.among(take(self._link, Sweep()).lacking):
                    self._send(lost)
                    take(self._link, Sweep())  # ends any claim on the repaired files
        return before, state

    def _publish(self, publish: PublishRelease) -> SiteState:
        answer = StepResult(lacking=[publish.manifest])
        for _ in range(_ROUNDS_MAX):
            self._send(self._adopt(answer.lacking) if answer.may_adopt else answer.lacking)
            answer = activate(self._link, publish, self._confirm)
            if not answer.lacking:
                self.published = answer
                for warning in answer.warnings:
                    self._report(warning)
                return answer.state
            if self._contents.among(answer.lacking) != answer.lacking:
                raise Refused("the cluster has lost files of the edited release; deploy the whole site again")
            self._check_unchanged(answer.lacking)
        raise Conflict("uploaded files kept disappearing from the cluster; no release was made, so retry")

    def _check_unchanged(self, lacking: Sequence[bytes]) -> None:
        """Raise Conflict if a file is still missing after its upload because it changed on disk."""
        for digest in lacking if self.sent_files else ():
            file = self._contents.sources.get(digest)
            if file and (digest_of(file.path), file.path.stat().st_size) != (digest, file.size):
                raise Conflict(f"{file.name} changed during the deploy; no release was made")

    def _send(self, digests: Sequence[bytes]) -> None:
        files, blobs = self._contents.sources, self._contents.manifest_blobs
        splits = SplitBudget()
        for batch in self._with_progress(digests):
            if self._contents.size_of(first := batch[0]) > CHUNK_BYTES:
                _retried(partial(self._link.store_large, first, files[first].path), self._link)
            else:
                contents = [blobs.get(each) or files[each].path.read_bytes() for each in batch]
                spread = splits.take([files[each].size for each in batch if each in files])
                metadata = frozenset(at for at, each in enumerate(batch) if each in self._contents.metadata)
                take(self._link, Store(contents, spread, metadata))
        self.sent_files += len(files.keys() & digests)
        self.sent_bytes += sum(map(self._contents.size_of, digests))

    def _adopt(self, digests: Sequence[bytes]) -> list[bytes]:
        """Avoid uploads: ask the cluster to copy files into the release from identical pages that were stored
        without a deploy. Return the digests of the files that must still be uploaded."""
        files, site = self._contents.sources, self._contents.site
        rest = [each for each in digests if each not in files]
        splits = SplitBudget()
        for batch in self._with_progress([each for each in digests if each in files]):
            by_path = {files[each].name.removeprefix(site): each for each in batch}
            spread = splits.take([files[each].size for each in batch])
            rest += take(self._link, Adopt(by_path, spread)).lacking
        return rest

    def _with_progress(self, digests: Sequence[bytes]) -> Iterator[list[bytes]]:
        sizes = {each: self._contents.size_of(each) for each in digests}
        progress = Progress(0, len(sizes), 0, sum(sizes.values()), 0, 0, "")
        for batch in batches(sizes, time.monotonic):
            yield batch
            progress.pages_done += len(batch)
            progress.bytes_done += sum(sizes[each] for each in batch)
            self._on_progress(progress)


def batches(sizes: Mapping[bytes, int], now: Callable[[], float]) -> Iterator[list[bytes]]:
    """Split files into upload batches. `sizes` maps digest to file size. A large file gets its own batch.

    The batch size adapts to the upload speed, because an interrupted batch is resent in full.
    """
    limit_bytes = _BATCH_MIN_BYTES
    adaptive_batches = upload_batches(sizes, sizes.__getitem__, lambda: limit_bytes, large_last=True)
    for batch in adaptive_batches:
        began = now()
        yield batch
        if sizes[batch[0]] <= CHUNK_BYTES:
            limit_bytes = 2 * limit_bytes if now() - began < _BATCH_S else limit_bytes // 2
            limit_bytes = min(max(limit_bytes, _BATCH_MIN_BYTES), STORE_MAX_BYTES)


def _retried(call: Callable[[], Result], link: Link) -> Result:
    deadline, first_failure_at = time.monotonic() + link.timeout_s, inf
    while True:
        try:
            return call()
        except (TryAgain, Unreachable, NeverStored, OutcomeUnknown):
            now = time.monotonic()
            first_failure_at = min(first_failure_at, now)
            if now >= max(deadline, first_failure_at + link.outage_s):
                raise
        time.sleep(_PAUSE_S)


def rearranged(
    site: str,
    paths: Collection[str],
    remove: Iterable[str],
    rename: Mapping[str, str],
    *,
    include_hidden: bool,
) -> dict[str, str]:
    """Return the old path of each file that remains, by its new path. `Site.edit` describes the arguments."""
    remaining = set(paths).difference(*(_selected(paths, it) for it in remove))
    moves: dict[str, str] = {}
    for source, target in rename.items():
        if source.endswith("/") != target.endswith("/"):
            raise BadRequest(
                f"cannot rename {source} to {target}: end both with a slash for a folder, or neither"
            )
        if is_rules_file(source) and not is_rules_file(target):
            raise BadRequest(f"cannot rename {source} to {target}: visitors could then read the site's rules")
        moves |= {it: target + it.removeprefix(source) for it in _selected(remaining, source)}
    result = {it: it for it in remaining - moves.keys()}
    for old, new in moves.items():
        check_path(site, new)
        if is_hidden(new) and not (include_hidden or is_hidden(old)):
            raise BadRequest(f"cannot rename {old} to {new}: hidden files are not published")
        if result.setdefault(new, old) != old:
            raise Refused(
                f"cannot rename {old}: {new} exists already; delete it first, or choose another name"
            )
    return result


def _selected(paths: Collection[str], path: str) -> list[str]:
    """Return the files in a folder, or a file with its precompressed copies."""
    if path.endswith("/") and (inside := [it for it in paths if it.startswith(path)]):
        return inside
    if path not in paths:
        raise NotFound(
            f"the release has nothing at {path[:200]!r}; write /a.html for a file, or /a/ for a folder"
        )
    return [path, *_copies(paths, path)]


def _copies(paths: Collection[str], path: str) -> list[str]:
    return sorted(path + suffix for suffix in SUFFIXES.values() if path + suffix in paths)


def edited_contents(
    client: Client, site: str, base: Iterable[ReleaseFile], changes: Mapping[str, bytes | Path],
    directory: Path, *, include_hidden: IncludeHidden = False,
) -> Contents:  # fmt: skip
    """Return the files of `base` with the changes. `directory` holds the new content during the deploy."""

    def read(file: File) -> bytes:
        return client.get(blob_name(site, file.digest))

    kept = {file.path: File(file.digest, file.size) for file in base}
    plan, outdated, warnings = [], list[str](), list[str]()
    for number, (path, content) in enumerate(changes.items()):
        check_path(site, path)
        local = content if isinstance(content, Path) else directory / str(number)
        if not isinstance(content, Path):
            local.write_bytes(content)
        plan.append(PlannedFile(site + path, local, local.stat().st_size))
    # The files that the release has were filtered when they were added.
    replacing = [file for file in plan if file.name.removeprefix(site) in kept]
    added = [file for file in plan if file.name.removeprefix(site) not in kept]
    hidden = HiddenFiles(include_hidden=include_hidden)
    added = hidden.without(added, site)
    hidden.report(warnings.append)
    if not (kept or added):
        raise Refused("nothing was changed, because the site would have no files left")
    for file in (plan := replacing + added):
        path = file.name.removeprefix(site)
        # Gateways prefer a precompressed copy, so visitors would still get the old content.
        copies = [it for it in _copies(kept, path) if it not in changes]
        if copies and (path not in kept or kept[path].digest != digest_of(file.path)):
            outdated += copies
    for path in outdated:
        del kept[path]
    if outdated:
        warnings.append(f"left out compressed copies of the old content: {names_text(outdated)}")
    contents = Contents(site, plan, kept, read)
    contents.warnings += warnings
    return contents
