"""Request/reply demo: one client and one server, with replies arriving out of order.

With --fault, the server is killed while handling a request, and another reply arrives after its deadline.
"""

import time
from collections.abc import Callable
from functools import partial

import zmq

from patterns.demos.processes import QUANTUM, Asker, Child, Parent, play, run_for, run_until
from patterns.request_reply import request_id_of
from patterns.zeromq.reactor import Reactor


def server(child: Child, endpoint: str) -> None:
    """Run a server that replies at once, or after a delay if the request starts with one, like "0.3 s"."""
    deferred: list[tuple[float, int, str]] = []

    def answer(peer: bytes, frame: bytes, body: memoryview, _data: "zmq.Frame | None") -> None:
        what = bytes(body).decode()
        delay_s, _, _ = what.partition(" s ")
        if not delay_s.replace(".", "").isdigit():
            child.say(f"answers request {request_id_of(frame)}, {what!r}, at once")
            service.reply(peer, frame, b"done")
            return
        child.say(f"defers its reply to request {request_id_of(frame)}, {what!r}")
        deferred.append((time.monotonic() + float(delay_s), service.replier.defer(peer, frame), what))

    def on_round(now: float) -> None:
        for entry in [entry for entry in deferred if entry[0] <= now]:
            deferred.remove(entry)
            child.say(f"answers {entry[2]!r}")
            service.send(*service.replier.resolve(entry[1], b"done"))

    service = child.service(endpoint, answer)
    loop = child.reactor(lambda: min((at for at, _, _ in deferred), default=None), on_round)
    loop.add(service.socket, service.drain, QUANTUM)
    loop.run()


class Client:
    """A client that sends requests and prints the outcome of each."""

    def __init__(self, parent: Parent) -> None:
        self.ended: list[tuple[str, str]] = []
        self.endpoint = parent.endpoint("server")
        self.asker = Asker(parent.context, partial(self._end, "replied"), partial(self._end, "expired"))
        self._parent = parent
        self._loop = Reactor(self.asker.requester.wake_at, self.asker.expire, longest_wait_s=0.1)
        self.asker.join(self._loop)

    def ask(self, what: str, within_s: float) -> None:
        request_id = self.asker.ask(self.endpoint, what.encode(), what, within_s)
        self._parent.say(f"sends {what!r} as request {request_id}, with a timeout of {within_s:g} s")

    def wait(self, condition: Callable[[], object], what: str) -> None:
        run_until(self._loop, condition, what)

    def let_time_pass(self, seconds: float) -> None:
        run_for(self._loop, seconds)

    def _end(self, how: str, what: str, *_reply: bytes) -> None:
        self.ended.append((what, how))
        self._parent.say(f"{what!r}: {how}")


def run(fault: bool) -> None:
    with Parent(__name__, "client") as parent:
        client = Client(parent)
        parent.start("server", "server", client.endpoint)
        for what in ("0.3 s of work", "a small thing", "another small thing"):
            client.ask(what, within_s=10)
        client.wait(lambda: len(client.ended) == 3, "three replies")
        parent.say(f"three concurrent requests; reply order: {', '.join(what for what, _ in client.ended)}")
        if fault:
            _lose_a_reply(parent, client)
            _get_a_late_reply(parent, client)


def _lose_a_reply(parent: Parent, client: Client) -> None:
    client.ask("5 s of work", within_s=1)
    client.let_time_pass(0.2)
    parent.kill("server")
    client.wait(lambda: ("5 s of work", "expired") in client.ended, "an expiry")
    parent.start("server", "server", client.endpoint)
    parent.say("retries: requests must be idempotent, because the first attempt may have been executed")
    client.ask("0.1 s of work, again", within_s=10)
    client.wait(lambda: ("0.1 s of work, again", "replied") in client.ended, "a reply to the second try")


def _get_a_late_reply(parent: Parent, client: Client) -> None:
    # Pausing the server guarantees a reply after the deadline, however slow the client is.
    parent.pause("server")
    client.ask("a last small thing", within_s=0.2)
    client.wait(lambda: ("a last small thing", "expired") in client.ended, "an expiry")
    parent.resume("server")
    counters = client.asker.requester.counters
    client.wait(lambda: counters["unawaited"], "a late reply")
    parent.say("the reply arrived after its deadline: counted and dropped, not matched to another request")


if __name__ == "__main__":
    play({"server": server})
