"""A web server's queue of copy jobs: limit their concurrency, then commit each one or report its failure."""

import itertools
from collections import Counter, deque
from collections.abc import Callable
from typing import Any, Final

from dws.protocol.config import Config
from dws.protocol.effects import Effects, Log, Purpose
from dws.protocol.messages import Copy, CopyFailed
from dws.stores.interface import OpResult, PageStore, StoreBatch
from dws.webserver.copying import ChunkWrite, CopyError, Copying, CopyLink, Question
from dws.webserver.effects import Report, Write, discard
from dws.webserver.linking import linking_to
from dws.webserver.registration import REPORT_TIMEOUT_S
from patterns.line import Line

_WAITING_MAX: Final = 64


class CopyCommit(Purpose, frozen=True):
    """The I/O label for committing all pages that replication job `key` downloaded."""

    key: int


class FailureReport(Purpose, frozen=True):
    """The I/O label for reporting a failed replication job to the balancer. The reply is ignored."""


class CopyJobs:
    """A web server's queued and running replication jobs, which copy pages from other web servers."""

    def __init__(
        self, store: PageStore, config: Config, new_handle: Callable[[], int], leader: Callable[[], int]
    ) -> None:
        self.failed = 0
        self.heard: Counter[int] = Counter()
        """The number of replies received from each web server that pages are copied from, by its number."""
        self._store = store
        self._incarnation = store.identity.incarnation
        self._config = config
        self._new_handle = new_handle  # allocates the id of a temporary file
        self._leader = leader  # returns the index of the balancer that receives failure reports
        self._epoch = 0
        self._running: dict[int, Copying] = {}
        self._keys = itertools.count(1)
        self._waiting: deque[Copy] = deque()
        self.lines: dict[str, Line] = {}
        """The flow control state of the network link from each server that pages are copied from."""

    def begin_epoch(self, epoch: int) -> Effects:
        """Cancel all replication jobs after a balancer restart or failover, which makes them obsolete."""
        effects: Effects = []
        for copying in list(self._running.values()):
            effects += self._drop(copying)
        self._waiting.clear()
        self._epoch = epoch
        return effects

    def add(self, job: Copy, now: float) -> Effects:
        """Queue a copy job. If the queue is full, the job is ignored and the balancer reissues it later.

        A duplicate is ignored too, unless it names a new source. In that case the job restarts from that
        source.
        """
        same = _identity(job)
        for waiting in self._waiting:
            if _identity(waiting) == same:
                waiting.source = job.source
                return []
        running = next((each for each in self._running.values() if _identity(each.job) == same), None)
        if running is not None and running.source == job.source:
            return []
        if len(self._waiting) >= _WAITING_MAX:
            return []
        dropped = self._drop(running) if running is not None else []
        self._waiting.append(job)
        return dropped + self._start(now)

    def _start(self, now: float) -> Effects:
        effects: Effects = []
        config = self._config
        while self._waiting and len(self._running) < config.copies_at_once:
            job = self._waiting[0]
            line = self.lines.setdefault(job.source.endpoint, Line())
            copying = Copying(next(self._keys), job, self._new_handle, line, config.copy_credit_bytes)
            memory_bytes = sum(each.memory_bytes for each in self._running.values()) + copying.memory_bytes
            if self._running and memory_bytes > config.staged_memory_bytes:
                break
            self._waiting.popleft()
            self._running[copying.key] = copying
            for origin in job.origins:
                if link := linking_to(self._store, self._new_handle, *origin):
                    effects += copying.link(link)
            effects += copying.ask(now)
        return effects

    def answered(self, question: Question, message: Any, data: memoryview, now: float) -> Effects:
        copying = self._running.get(question.key)
        if copying is None:
            return []
        self.heard[copying.source.number] += 1
        try:
            effects = copying.answered(question, message, data, now)
        except CopyError as error:
            return self._fail(copying, error.code, str(error), now)
        return effects + self._advance(copying, now)

    def hoped_until(self, question: Question) -> float:
        """Return a download's deadline, extended while its server keeps replying; 0.0 if the job ended."""
        copying = self._running.get(question.key)
        return copying.hoped_until(question) if copying is not None else 0.0

    def unanswered(self, question: Question, now: float) -> Effects:
        copying = self._running.get(question.key)
        if copying is None:
            return []
        try:
            return copying.unanswered(question, now)
        except CopyError as error:
            return self._fail(copying, error.code, str(error), now, silent=True)

    def written(self, write: ChunkWrite, result: OpResult, now: float) -> Effects:
        """Handle the result of writing a downloaded chunk to a temporary file."""
        copying = self._running.get(write.key)
        if copying is None:
            return []
        copying.written()
        if result.code:
            return self._fail(copying, result.code, result.text, now)
        return self._advance(copying, now)

    def linked(self, step: CopyLink, result: OpResult, now: float) -> Effects:
        copying = self._running.get(step.key)
        return [] if copying is None else copying.linked(step, result) + self._advance(copying, now)

    def stored(self, commit: CopyCommit, result: OpResult, now: float) -> Effects:
        """Handle the result of committing the pages that a replication job downloaded."""
        copying = self._running.get(commit.key)
        if copying is None:
            return []
        if result.code:
            return self._fail(copying, result.code, result.text, now)
        del self._running[copying.key]
        return self._start(now)

    def _advance(self, copying: Copying, now: float) -> Effects:
        if not copying.done:
            return copying.ask(now)
        op = StoreBatch(
            copying.all_blobs, self._incarnation, self._epoch, copying.job.decision, copying.is_repair
        )
        return [Write("copy", op, CopyCommit(copying.key), copying.memory_bytes)]

    def _fail(
        self, copying: Copying, code: str, text: str, now: float, *, silent: bool = False
    ) -> Effects:
        """Abort a replication job and report it to the balancer. `silent`: the source server did not respond.
        """
        self.failed += 1
        job = copying.job
        first = job.records[0]
        report = CopyFailed(
            self._incarnation, first.batch, first.version, text, job.source.number, job.job, code, silent
        )
        effect = Report(report, FailureReport(), REPORT_TIMEOUT_S, self._leader())
        return [effect, Log("warning", text), *self._drop(copying), *self._start(now)]

    def _drop(self, copying: Copying) -> Effects:
        """Cancel a replication job and delete its temporary files. Later replies for it are ignored."""
        copying.cancel()
        del self._running[copying.key]
        return discard("copy", copying.handles)

    def check(self) -> None:
        assert len(self._running) <= self._config.copies_at_once
        assert len(self._waiting) <= _WAITING_MAX
        for copying in self._running.values():
            copying.check()


def _identity(job: Copy) -> tuple[int, int]:
    """Return a key to detect duplicate copy jobs: a repair's job number, or a new upload's page version."""
    return (job.job, 0) if job.job else (0, job.records[0].version)
