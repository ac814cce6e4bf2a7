"""The requests that producers and workers send to a job queue, and the queue's replies.

The first byte of a request is its type. A queue replies YES to a type that it does not know.

In the messages of workers, a job's id is its run id; see `patterns/easy/backlog.py`.
"""

import struct
from collections.abc import Mapping
from math import inf
from typing import Final, NamedTuple

from patterns.easy.backlog import Schedule
from patterns.errors import RemoteError

SUBMIT: Final = b"s"
"""A request to add a job to the queue. Payload: job id, encoded function call. Reply: YES, or NO if the queue
is full."""
SUBMIT_TRIES: Final = b"S"
"""A request to add a job that has its own limit on attempts. Payload: job id, u16 limit, call. Reply: OK, or
NO if the queue is full."""
SUBMIT_OPTIONS: Final = b"o"
"""A request to add a job with any options. Payload: job id, `JobOptions`, call. Reply: OK or NO."""
SUBMIT_NAMED: Final = b"N"
"""Like SUBMIT_OPTIONS, but it replaces a failed or cancelled job with the same id. The other requests never
do, because producers send them again after each reconnect."""
SUBMIT_PERIODIC: Final = b"p"
"""A request to add a periodic job. Payload: job id, `Schedule`, `JobOptions`, call. Reply: OK or NO."""
REPLACE_PERIODIC: Final = b"P"
"""Like SUBMIT_PERIODIC, but it replaces the periodic job with the same id."""
REQUEUE: Final = b"q"
"""A request to run a failed job again. Payload: job id. Reply: OK if the job is now unfinished, NO if the
queue is full, or NOT_FAILED."""
FAILURES: Final = b"f"
"""A request for the newest failed jobs whose number is below a limit. Payload: u64 limit, WITH_CALLS.
Reply: WITH_CALLS, and six values for each job: number, id, task name, outcome, traceback and call. A reply
without jobs ends the list."""
WAITING: Final = b"w"
"""Like FAILURES, but for the oldest waiting jobs whose number is above the limit. The values for each job
are: number, id, task name, failed attempts, remaining delay, `every_s` and call."""
HAS_FILE: Final = b"h"
"""A request that asks whether the queue stores its jobs in a file. Reply: OK if it does, otherwise YES."""
RESULT: Final = b"r"
"""A producer's request for a job's result. Payload: job id. Reply: the result or error once the job has
finished, TRIED plus the error if an attempt failed and will be retried or if no worker offers the task, or NO
if the job is unknown."""
LOOK_UP: Final = b"l"
"""A request for a job's current state. Payload: job id. Reply: the result or error, OK if the job is
unfinished, or NO if it is unknown."""
CANCEL: Final = b"c"
"""A request to cancel a job. Payload: job id. Reply: OK if the job is now cancelled, otherwise NO."""
LENGTH: Final = b"n"
"""A request for the number of unfinished jobs. Reply: u64."""
RESUBMITTING: Final = b"u"
"""A reconnected producer's notice that it will submit jobs that a queue has accepted before. Reply: YES."""
ASK: Final = b"a"
"""A worker's request for a job. Payload: u16 worker concurrency, task names. Reply: job id and
call once available, or NO to request again. If the job has its own limit on attempts, WITH_TRIES and the u16
limit precede the call."""
TRACEBACK: Final = b"T"
"""The traceback for the worker's next report. Payload: UTF-8 text. Reply: YES."""
DONE: Final = b"d"
"""A worker's report that it has run a job. Payload: job id, encoded result or error. Reply: YES."""
BEAT: Final = b"b"
"""A worker's heartbeat. Payload: the worker's task names and its running jobs (`pack_running`).
Reply: YES, followed by the ids of the jobs that the worker must abort."""
LEAVE: Final = b"x"
"""A worker's notice that it is shutting down. Reply: YES, after NO to each of its pending job requests."""

YES: Final = b"y"
OK: Final = b"Y"
NO: Final = b""
NOT_FAILED: Final = b"-"
#: Queues and producers of 0.8.0 look for this byte before they send or expect the calls in a list of jobs.
WITH_CALLS: Final = b"c"
#: No outcome starts with this byte.
TRIED: Final = b"t"
#: No call begins with this byte.
WITH_TRIES: Final = b"n"

CONCURRENCY: Final = struct.Struct(">H")
TRIES: Final = struct.Struct(">H")
TRIES_MAX: Final = 0xFFFF
JOB_BYTES: Final = 16
NUMBER_BYTES: Final = 8
#: A longer traceback loses its beginning.
TRACEBACK_MAX_BYTES: Final = 32 << 10
#: A list of jobs has b"" in place of a larger call.
LISTED_CALL_MAX_BYTES: Final = 4 << 20
EVERY_MIN_S: Final = 0.01

_SCHEDULE: Final = struct.Struct(">dd")
#: The fields of `JobOptions`. Zeros stand for an option that is not set.
_OPTIONS: Final = struct.Struct(f">Hdd{JOB_BYTES}s")
#: A running job's id, and the seconds since it started.
_RUNNING: Final = struct.Struct(f">{JOB_BYTES}sd")


class JobOptions(NamedTuple):
    """The options of one job. `parent` is the run id of the job whose task submitted it, if any."""

    tries: int | None = None
    delay_s: float = 0.0
    time_limit_s: float | None = None
    parent: bytes = b""
    schedule: Schedule | None = None


def pack_submit(job: bytes, call: bytes, options: JobOptions, *, is_named: bool = False) -> bytes:
    """Encode the request that adds a job, using the shortest request type that can carry its options."""
    tries, delay_s, time_limit_s, parent, schedule = options
    if schedule is not None:
        head = (REPLACE_PERIODIC if is_named else SUBMIT_PERIODIC) + job + _SCHEDULE.pack(*schedule)
        return head + _OPTIONS.pack(tries or 0, delay_s, time_limit_s or 0.0, parent) + call
    if is_named or delay_s or time_limit_s or parent:
        kind = SUBMIT_NAMED if is_named else SUBMIT_OPTIONS
        return kind + job + _OPTIONS.pack(tries or 0, delay_s, time_limit_s or 0.0, parent) + call
    return SUBMIT + job + call if tries is None else SUBMIT_TRIES + job + TRIES.pack(tries) + call


def unpack_submit(kind: bytes, payload: memoryview) -> tuple[bytes, JobOptions]:
    """Return the call and the options from the part of a request after the job id.

    Raises RemoteError or struct.error if the request is malformed.
    """
    if kind == SUBMIT:
        return bytes(payload), JobOptions()
    if kind == SUBMIT_TRIES:
        return bytes(payload[TRIES.size :]), JobOptions(TRIES.unpack_from(payload)[0])
    if kind in (SUBMIT_PERIODIC, REPLACE_PERIODIC):
        schedule = Schedule(*_SCHEDULE.unpack_from(payload))
        if not (EVERY_MIN_S <= schedule.every_s < inf and 0 <= schedule.offset_s < inf):
            raise RemoteError(f"invalid schedule: {schedule}")
        call, options = unpack_submit(SUBMIT_OPTIONS, payload[_SCHEDULE.size :])
        return call, options._replace(schedule=schedule)
    tries, delay_s, time_limit_s, parent = _OPTIONS.unpack_from(payload)
    if not (0 <= delay_s < inf and 0 <= time_limit_s < inf):
        raise RemoteError(f"invalid delay or time limit: {delay_s} s, {time_limit_s} s")
    return bytes(payload[_OPTIONS.size :]), JobOptions(tries or None, delay_s, time_limit_s or None, parent)


def pack_running(elapsed_s: Mapping[bytes, float]) -> bytes:
    """Encode a worker's running jobs, given the seconds since each one started."""
    return b"".join(_RUNNING.pack(*each) for each in elapsed_s.items())


def unpack_running(payload: bytes) -> dict[bytes, float]:
    """Decode a worker's running jobs. Raises RemoteError or struct.error if the list is malformed."""
    running = dict(_RUNNING.iter_unpack(payload))
    if not all(0 <= elapsed_s < inf for elapsed_s in running.values()):
        raise RemoteError("invalid running time of a job")
    return running
