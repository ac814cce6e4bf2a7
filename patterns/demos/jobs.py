"""Jobs demo: a dispatcher sends jobs to two workers over PUSH/PULL, and each job runs at least once.

With --fault, a worker is killed mid-job and restarts. One report is also lost, so its job runs twice.
"""

import time
from typing import Final

import zmq

from patterns.demos.processes import QUANTUM, Child, Parent, play, received, run_until
from patterns.jobs import Dispatcher, Gate
from patterns.zeromq.reactor import Reactor

REALM: Final = b"demo of patterns"
EPOCH: Final = 1
JOBS: Final = 8
WINDOW: Final = 3
WORK_S: Final = 0.1
REISSUE_S: Final = 1.0
_HELLO, _DONE = b"hello", b"done"


def worker(child: Child, jobs: str, reports: str, incarnation: str, forgotten: str) -> None:
    """Run jobs and report each as done. To simulate a lost message, skip one report for job `forgotten`."""
    incoming, outgoing = child.bound(zmq.PULL, jobs), child.connected(zmq.PUSH, reports)
    gate = Gate(REALM, int(incarnation))
    gate.welcome(REALM, EPOCH)
    forgets = [forgotten]
    outgoing.send_multipart([child.who.encode(), _HELLO, incarnation.encode()])

    def work(_limit: int) -> None:
        body = gate.accept(incoming.recv())
        if body is None:
            child.say(f"refuses a job: {dict(gate.counters)}")
            return
        job = bytes(body).decode()
        child.say(f"works on {job}")
        time.sleep(WORK_S)
        if job in forgets:
            forgets.remove(job)
            child.say(f"finished {job}, but its completion report is lost")
        else:
            outgoing.send_multipart([child.who.encode(), _DONE, job.encode()], zmq.NOBLOCK)

    child.serve(incoming, work)


class Dispatching:
    """The jobs demo's sender: a job queue and a PUSH socket per worker, and a PULL socket for reports."""

    def __init__(self, parent: Parent) -> None:
        self.reports = parent.endpoint("reports")
        self.done: list[str] = []
        self.lives: dict[str, int] = {}
        """Each worker's latest incarnation, a number that rises with each restart of the worker."""
        self.dispatchers: dict[str, Dispatcher[str]] = {}
        self.loop = Reactor(self._wake_at, self._push)
        self._parent = parent
        self._pushes: dict[str, zmq.Socket[bytes]] = {}
        self._pull = parent.bound(zmq.PULL, self.reports)
        self.loop.add(self._pull, self._drain, QUANTUM)

    def start(self, name: str, incarnation: int, forgotten: str = "-") -> None:
        """Start a worker process. It receives jobs once it has registered."""
        jobs = self._parent.endpoint(f"{name}-{incarnation}")
        self._parent.start("worker", name, jobs, self.reports, incarnation, forgotten)
        if name not in self.dispatchers:
            self.dispatchers[name] = Dispatcher(REALM, EPOCH, WINDOW, 100, REISSUE_S)
        self._pushes[name] = self._parent.connected(zmq.PUSH, jobs)

    def lose(self, name: str) -> None:
        """Mark a worker as gone and close its socket, which discards the queued frames."""
        self.dispatchers[name].worker(None)
        self._pushes.pop(name).close(0)

    def _wake_at(self) -> float | None:
        times = [dispatcher.wake_at() for dispatcher in self.dispatchers.values()]
        return min((at for at in times if at is not None), default=None)

    def _push(self, now: float) -> None:
        for name, dispatcher in self.dispatchers.items():
            overdue = dispatcher.counters["overdue"]
            for frame in dispatcher.poll(now):
                self._pushes[name].send(frame, zmq.NOBLOCK)
            if dispatcher.counters["overdue"] > overdue:
                self._parent.say(f"a job for worker {name!r} timed out and is sent again")

    def _drain(self, limit: int) -> None:
        for who, what, value in received(self._pull.recv_multipart, limit):
            name, job = who.decode(), value.decode()
            if what == _HELLO:
                self.dispatchers[name].worker(int(value))
                self.lives[name] = int(value)
                self._parent.say(f"worker {name!r} has started and registers with start number {int(value)}")
            elif self.dispatchers[name].done(job):
                self.done.append(job)
                self._parent.say(f"{job} is done, {len(self.done)} in total")


def run(fault: bool) -> None:
    with Parent(__name__, "dispatcher") as parent:
        dispatching = Dispatching(parent)
        dispatching.start("left", 1)
        dispatching.start("right", 1, forgotten="job-5" if fault else "-")
        for number in range(JOBS):
            name = "right" if number % 2 else "left"
            dispatching.dispatchers[name].add(f"job-{number}", b"job-%d" % number)
        parent.say(f"{JOBS} jobs, at most {WINDOW} in flight per worker")
        if fault:
            run_until(dispatching.loop, lambda: dispatching.done, "a first report")
            parent.kill("left")
            dispatching.lose("left")
            parent.say("the killed worker's unfinished jobs are requeued; plain PUSH would have lost them")
            dispatching.start("left", 2)
            run_until(dispatching.loop, lambda: dispatching.lives.get("left") == 2, "a worker restart")
        run_until(dispatching.loop, lambda: len(dispatching.done) == JOBS, "all reports")
        issued = sum(each.counters["issued"] for each in dispatching.dispatchers.values())
        parent.say(f"{JOBS} jobs done; {issued} sent, including reissues")


if __name__ == "__main__":
    play({"worker": worker})
