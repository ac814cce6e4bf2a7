"""Transfer demo: download 24 MiB in 1 MiB chunks from one of two sources, at most 4 MiB at a time.

With --fault, the first source is killed halfway. Its chunks in flight time out and are fetched from the
second source. No chunk that had already arrived is fetched again.
"""

import time
from hashlib import blake2b
from random import Random
from typing import Final

from patterns.demos.processes import Asker, Child, Parent, play, run_until
from patterns.transfer import Transfer
from patterns.zeromq.reactor import Reactor

SIZE_BYTES: Final = (24 << 20) - 1000
CHUNK_BYTES: Final = 1 << 20
CREDIT_BYTES: Final = 4 << 20
#: An artificial delay per chunk, so that the narration is slow enough to follow.
CHUNK_S: Final = 0.02
#: The timeout is far longer than four chunks take, so that a slow source on a busy host is not abandoned.
CHUNK_TIMEOUT_S: Final = 3.0


def large_object() -> bytes:
    """Return pseudo-random test data that is identical in every process."""
    return Random(7).randbytes(SIZE_BYTES)


def source(child: Child, endpoint: str) -> None:
    held = memoryview(large_object())

    def read(request: memoryview) -> memoryview:
        time.sleep(CHUNK_S)
        offset, length = map(int, bytes(request).split())
        return held[offset : offset + length]

    child.say("holds the object")
    child.reply_with(endpoint, read)


class Fetch:
    """Downloads the demo's test data in chunks with flow control, and hashes the chunks in order."""

    def __init__(self, parent: Parent, sources: list[str]) -> None:
        self.transfer = Transfer(SIZE_BYTES, CHUNK_BYTES, CREDIT_BYTES)
        self.asker = Asker(parent.context, self._arrived, self._failed)
        self.loop = Reactor(self.asker.requester.wake_at, self._round)
        self.asker.join(self.loop)
        self.digest = blake2b()
        self.asked = 0
        self.most_bytes = 0
        self._parent = parent
        self._sources = sources
        self._held: dict[int, bytes] = {}
        self._reported_bytes = 0

    def _round(self, now: float) -> None:
        self.asker.expire(now)
        self.ask()

    def ask(self) -> None:
        for offset, length in self.transfer.ask():
            self.asked += 1
            # Tag the request with its source, so that a late failure is attributed to the right source.
            tag = (offset, self._sources[0])
            self.asker.ask(self._parent.endpoint(tag[1]), b"%d %d" % (offset, length), tag, CHUNK_TIMEOUT_S)
        bytes_out = CHUNK_BYTES * self.transfer.outstanding + sum(map(len, self._held.values()))
        self.most_bytes = max(self.most_bytes, bytes_out)

    def _arrived(self, tag: tuple[int, str], _body: bytes, data: bytes) -> None:
        self._held[tag[0]] = data
        for offset in self.transfer.arrive(tag[0]):
            self.digest.update(self._held.pop(offset))
        if self.transfer.position >= self._reported_bytes + SIZE_BYTES // 4:
            self._reported_bytes = self.transfer.position
            self._parent.say(f"received {self._reported_bytes / 1e6:.1f} MB so far, from source {tag[1]!r}")

    def _failed(self, tag: tuple[int, str]) -> None:
        offset, name = tag
        self.transfer.fail(offset)
        self._parent.say(f"chunk at offset {offset} timed out on source {name!r}; requesting it again")
        if name == self._sources[0] and len(self._sources) > 1:
            del self._sources[0]
            self._parent.say(f"switches source from {name} to {self._sources[0]}")


def run(fault: bool) -> None:
    with Parent(__name__, "reader") as parent:
        for name in ("first", "second"):
            parent.start("source", name, parent.endpoint(name))
        # Wait until both sources have generated the data, which can take longer than a chunk's timeout.
        fetch = Fetch(parent, ["first", "second"])
        _wait_for_sources(parent)
        fetch.ask()
        if fault:
            run_until(fetch.loop, lambda: fetch.transfer.position > SIZE_BYTES // 2, "half of the transfer")
            parent.kill("first")
        run_until(fetch.loop, lambda: fetch.transfer.done, "the end of the transfer")
        right = fetch.digest.digest() == blake2b(large_object()).digest()
        parent.say(f"transfer complete; the digest is {'right' if right else 'WRONG'}")
        parent.say(
            f"{-(-SIZE_BYTES // CHUNK_BYTES)} chunks, {fetch.asked} requests, "
            f"peak of {fetch.most_bytes >> 20} MiB in flight or buffered (limit: {CREDIT_BYTES >> 20} MiB)"
        )


def _wait_for_sources(parent: Parent) -> None:
    """Wait until both source processes are ready, by sending each a zero-length read request."""
    ready: list[str] = []
    asker = Asker(parent.context, lambda tag, _body, _data: ready.append(tag), lambda _tag: None)
    loop = Reactor(asker.requester.wake_at, asker.expire)
    asker.join(loop)
    for name in ("first", "second"):
        asker.ask(parent.endpoint(name), b"0 0", name, within_s=20)
    run_until(loop, lambda: len(ready) == 2, "both sources")
    asker.close()


if __name__ == "__main__":
    play({"source": source})
