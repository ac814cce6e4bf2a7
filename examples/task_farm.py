"""A task queue whose workers may die. Run it from the checkout:  python -m examples.task_farm [WORKERS]

Each worker request carries the previous result, and the reply is the next task. Overdue tasks are reassigned.
"""

import subprocess
import sys
import time

import zmq

from patterns.fair import FairQueue
from patterns.request_reply import Replier, Requester
from patterns.zeromq import interrupts, reactor
from patterns.zeromq.service import Service
from patterns.zeromq.sockets import make_socket

TASKS, RESULT_S, ASK_AGAIN_S, ROOT = 20, 1.0, 2.0, __file__.rpartition("examples")[0]


def worker(endpoint: str, life: str) -> None:
    """Square numbers for `life` requests, then exit without reporting the last result."""
    requester: Requester[None] = Requester(first_id=time.time_ns())
    dealer = make_socket(zmq.Context(), zmq.DEALER, frame_max_bytes=1000)
    dealer.connect(endpoint)
    result = ""
    for _ in range(int(life)):  # results are keyed by task, so sending one twice is harmless
        dealer.send(requester.request(result.encode(), None, time.monotonic() + ASK_AGAIN_S)[1])
        while len(requester):  # until the request gets a reply or times out
            if dealer.poll(100) and (reply := requester.receive(dealer.recv())):
                task = int(bytes(reply[2]))
                time.sleep(0.05)
                result = f"{task} {task**2}"
            requester.expire(time.monotonic())
    print("a worker dies before reporting its result", flush=True)


class Queue:
    def __init__(self, socket: "zmq.Socket[bytes]") -> None:
        self.tasks: FairQueue[str] = FairQueue({"again": (1, TASKS), "new": (1, TASKS)})
        self.given: dict[str, float] = {}  # deadline of each task in flight
        self.done: dict[str, str] = {}  # results by task
        self.idle: dict[bytes, int] = {}  # reply token of each worker that is waiting for a task
        self.service = Service(socket, Replier(), self.answer, print)

    def answer(self, peer: bytes, frame: bytes, body: memoryview, _data: object) -> None:
        task, _, result = bytes(body).decode().partition(" ")
        if task:  # accept late results too
            self.given.pop(task, None)
            self.done[task] = result
        if peer in self.idle:  # the worker abandoned its previous request, so send no task in reply to it
            self.service.replier.resolve(self.idle.pop(peer), b"")
        self.idle[peer] = self.service.replier.defer(peer, frame)

    def on_round(self, now: float) -> None:
        for task in [task for task, overdue_at in self.given.items() if overdue_at <= now]:
            print(f"no result for task {task} within {RESULT_S:g} s; reassigning it", flush=True)
            del self.given[task]
            self.tasks.offer("again", task)
        while self.idle and (taken := self.tasks.take(1)):
            if taken[0] not in self.done:
                self.given[taken[0]] = now + RESULT_S
                token = self.idle.pop(next(iter(self.idle)))
                self.service.send(*self.service.replier.resolve(token, taken[0].encode()))


def farm(workers: int = 3) -> bool:
    """Start the workers and produce the tasks. Return True if all tasks were completed."""
    context = zmq.Context()
    queue = Queue(make_socket(context, zmq.ROUTER, frame_max_bytes=1000))
    queue.service.socket.bind("tcp://127.0.0.1:*")
    loop = reactor.Reactor(lambda: None, queue.on_round, longest_wait_s=0.1)
    loop.add(queue.service.socket, queue.service.drain, 100)
    command = [sys.executable, "-m", "examples.task_farm", queue.service.socket.last_endpoint.decode()]
    lives = ["1000" if at else "4" for at in range(workers)]
    processes = [subprocess.Popen([*command, life], cwd=ROOT, start_new_session=True) for life in lives]
    while len(queue.idle) < workers and all(process.poll() is None for process in processes):
        loop.run_once()  # wait for all workers, so that a slow starter also gets tasks
    for number in range(TASKS):
        queue.tasks.offer("new", str(number))
    while len(queue.done) < TASKS and any(process.poll() is None for process in processes):
        loop.run_once()
    for process in processes:
        process.terminate()
        process.wait()
    context.destroy(linger=0)
    print(f"{len(queue.done)} of {TASKS} tasks done: {sorted(map(int, queue.done.values()))}")
    return len(queue.done) == TASKS


if __name__ == "__main__":
    interrupts.begin()  # stop the workers and exit on Ctrl-C
    sys.exit(worker(*sys.argv[1:]) if len(sys.argv) == 3 else not farm(*map(int, sys.argv[1:])))
