"""The socket code that the blocking and the asyncio producer share."""

import logging
import time
from collections import deque
from functools import partial
from itertools import chain
from math import inf
from typing import Final

from patterns.easy.backlog import NO_WORKER
from patterns.easy.jobs import protocol
from patterns.easy.jobs.protocol import NO, JobOptions
from patterns.easy.kinds import Kind
from patterns.easy.links import Links, Promise
from patterns.easy.loops import Loop, earliest
from patterns.easy.values import HandlerError, method_of, unpack_outcome

_log: Final = logging.getLogger("patterns.easy")

#: The delay before a producer retries a full queue.
_RESUBMIT_S: Final = 0.2


class _Submitted:
    """A job whose result a producer is waiting for. `call` is empty if the producer has only the job's id."""

    def __init__(self, job: bytes, call: bytes, options: JobOptions, outcome: Promise) -> None:
        self.job = job
        self.call = call
        self.options = options
        self.start_at = time.monotonic() + options.delay_s
        self.is_result_requested = False
        # True while the submission may replace a failed or cancelled job. A resubmission must not.
        self.is_named = False
        # The future of a submission, until the queue has accepted it.
        self.accepted: list[Promise] = []
        # This list has several futures if the same job was submitted or looked up more than once.
        self.outcomes = [outcome]

    def request(self) -> bytes:
        if not self.call:
            return protocol.REQUEUE + self.job
        # The delay does not start again when the job is resubmitted.
        options = self.options._replace(delay_s=max(0.0, self.start_at - time.monotonic()))
        return protocol.pack_submit(self.job, self.call, options, is_named=self.is_named)


class ProducerIO:
    """The socket code of a job queue's client. It resubmits unfinished jobs if the queue loses them."""

    def __init__(self, endpoint: str) -> None:
        self._endpoint = endpoint
        self._jobs: dict[bytes, _Submitted] = {}
        # Submissions join `_jobs` only once they are accepted. Until then, an outcome that arrives for their
        # id belongs to an earlier job, which they may replace.
        self._unaccepted: dict[bytes, list[_Submitted]] = {}
        self._resubmits: deque[tuple[float, _Submitted]] = deque()
        # The requests of `query` that have no reply yet.
        self._queries: dict[Promise, bytes] = {}
        # The last logged warning, used to suppress repeats from many jobs.
        self._logged = ""
        self._links: Links

    def open(self, loop: Loop) -> None:
        self._links = Links(loop, self._on_link, Kind.QUEUE)
        self._links.connect(self._endpoint)

    def submit(
        self, job: bytes, call: bytes, options: JobOptions, accepted: Promise, outcome: Promise,
        is_named: bool = False,
    ) -> None:  # fmt: skip
        """Submit a job. The future `accepted` resolves once it is queued, `outcome` once it finishes.

        An empty `call` requeues the failed job with this id.
        """
        each = _Submitted(job, call, options, outcome)
        each.accepted, each.is_named = [accepted], is_named
        self._unaccepted.setdefault(job, []).append(each)
        self._offer(each)

    def watch(self, job: bytes, outcome: Promise) -> None:
        """Resolve the future `outcome` once a job that is already in the queue finishes."""
        each = _Submitted(job, b"", JobOptions(), outcome)
        if self._join(each) is each:
            self._offer(each)

    def forget(self, job: bytes) -> None:
        """Drop a job that nobody waits for, so that it is not resubmitted if the job queue loses it."""
        self._jobs.pop(job, None)
        self._unaccepted.pop(job, None)

    def query(self, request: bytes, reply: Promise) -> None:
        """Send an idempotent request, again after each reconnect, and resolve `reply` with the reply."""
        self._queries[reply] = request
        if self._links.stands(self._endpoint):
            self._links.ask(self._endpoint, request, partial(self._on_query_reply, reply), inf)

    def forget_query(self, reply: Promise) -> None:
        self._queries.pop(reply, None)

    def tick(self, now: float) -> None:
        self._links.tick(now)
        while self._resubmits and self._resubmits[0][0] <= now:
            self._offer(self._resubmits.popleft()[1])

    def wake_at(self) -> float | None:
        return earliest(self._links.wake_at(), self._resubmits[0][0] if self._resubmits else None)

    def end(self) -> None:
        error = self._links.failure or ConnectionError("the producer was closed")
        _fail(list(self._queries), error)
        for each in self._all():
            _fail(each.accepted + each.outcomes, error)

    def _all(self) -> list[_Submitted]:
        return list(chain(self._jobs.values(), *self._unaccepted.values()))

    def _is_wanted(self, each: _Submitted) -> bool:
        return self._jobs.get(each.job) is each or each in self._unaccepted.get(each.job, ())

    def _drop(self, each: _Submitted) -> None:
        if self._jobs.get(each.job) is each:
            del self._jobs[each.job]
        elif self._is_wanted(each):
            self._unaccepted[each.job].remove(each)
            if not self._unaccepted[each.job]:
                del self._unaccepted[each.job]

    def _join(self, each: _Submitted) -> _Submitted:
        """Register a job that the queue has, and return the one entry that waits for its result."""
        first = self._jobs.setdefault(each.job, each)
        if first is not each:
            first.call = first.call or each.call
            first.outcomes += each.outcomes
        return first

    def _on_link(self, _endpoint: str, stands: bool) -> None:
        self._resubmits.clear()
        if stands:
            if self._jobs:
                self._links.ask(self._endpoint, protocol.RESUBMITTING, lambda _reply: None, inf)
            # Jobs go first, so that a restarted queue knows them when it gets a query about them.
            for each in self._all():
                self._offer(each)
            for reply, request in self._queries.items():
                self.query(request, reply)

    def _on_query_reply(self, reply: Promise, body: memoryview | None) -> None:
        if body is not None and self._queries.pop(reply, None) is not None:
            _settle([reply], bytes(body))

    def _offer(self, each: _Submitted) -> None:
        if not self._is_wanted(each) or not self._links.stands(self._endpoint):
            return
        if not self._links.has_room():
            self._offer_later(each)
        elif each.call or each.accepted:
            self._links.ask(self._endpoint, each.request(), partial(self._offered, each), inf)
        else:
            self._await(each)

    def _offer_later(self, each: _Submitted) -> None:
        self._resubmits.append((time.monotonic() + _RESUBMIT_S, each))

    def _offered(self, each: _Submitted, body: memoryview | None) -> None:
        if body is None or not self._is_wanted(each):
            return
        if bytes(body) == NO:
            self._offer_later(each)
        elif bytes(body) == protocol.NOT_FAILED:
            text = "it has not failed, or the queue no longer keeps its arguments"
            self._give_up(each, LookupError(f"cannot requeue the job {each.job.hex()}: {text}"))
        else:
            if each.accepted:
                self._drop(each)
                each.is_named = False
                _settle(each.accepted, None)
            self._await(self._join(each))

    def _await(self, each: _Submitted) -> None:
        if not each.is_result_requested:
            each.is_result_requested = True
            self._links.ask(self._endpoint, protocol.RESULT + each.job, partial(self._ended, each), inf)

    def _ended(self, each: _Submitted, body: memoryview | None) -> None:
        each.is_result_requested = False
        if body is None:
            return
        if bytes(body) == NO and each.call:
            self._offer_later(each)
        elif bytes(body) == NO:
            self._give_up(each, unknown_job(each.job))
        elif bytes(body[:1]) == protocol.TRIED:
            self._log_error(each, body[1:])
            self._await(each)
        else:
            self._drop(each)
            _settle(each.outcomes, bytes(body))

    def _give_up(self, each: _Submitted, error: Exception) -> None:
        self._drop(each)
        _fail(each.accepted + each.outcomes, error)

    def _log_error(self, each: _Submitted, outcome: memoryview) -> None:
        try:
            unpack_outcome(outcome)
        except HandlerError as error:
            task = repr(method_of(each.call)) if each.call else f"job {each.job.hex()}"
            retried = f"{task} raised {error}; the job will be retried"
            self._warn(error.text if error.kind == NO_WORKER else retried)

    def _warn(self, text: str) -> None:
        if text != self._logged:
            self._logged = text
            _log.warning("%s", text)


def unknown_job(job: bytes) -> LookupError:
    return LookupError(f"unknown job {job.hex()}: the queue never had it, or no longer keeps its result")


def _settle(promises: list[Promise], result: object) -> None:
    for promise in promises:
        if not promise.done():
            promise.set_result(result)
    promises.clear()


def _fail(promises: list[Promise], error: Exception) -> None:
    for promise in promises:
        if not promise.done():
            promise.set_exception(error)
            # Retrieve the exception, so that asyncio does not warn about an unawaited future.
            promise.exception()
