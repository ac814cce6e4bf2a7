"""Rendezvous hashing demo: three server groups store 300 keys, each key on its two highest-ranked groups.

By default a fourth group joins and takes its share of the keys from all others. With --fault a group is
killed instead: its keys are found on their second-ranked groups, and no other key moves.
"""

from collections import Counter
from typing import Final

from patterns.demos.processes import Asker, Child, Parent, play, run_until
from patterns.rendezvous import Rendezvous
from patterns.zeromq.reactor import Reactor

KEYS: Final = [f"/page-{number}".encode() for number in range(300)]
COPIES: Final = 2
TIMEOUT_S: Final = 5.0


def group(child: Child, endpoint: str) -> None:
    """Run a server that stores keys and reports whether it has a given key."""
    kept: set[bytes] = set()

    def answer(request: memoryview) -> bytes:
        what, _, key = bytes(request).partition(b" ")
        if what == b"keep":
            kept.add(key)
        return b"yes" if key in kept else b"no"

    child.reply_with(endpoint, answer)


class Keeper:
    """A client that stores and looks up keys, choosing their servers by rendezvous hashing."""

    def __init__(self, parent: Parent) -> None:
        self.rendezvous = Rendezvous({})
        self.asker = Asker(parent.context, self._replied, self._expired)
        self._loop = Reactor(self.asker.requester.wake_at, self.asker.expire)
        self.asker.join(self._loop)
        self._answers: Counter[str] = Counter()
        self._parent = parent

    def add(self, name: str, weight: float) -> None:
        self._parent.start("group", name, self._parent.endpoint(name))
        self.rendezvous.set_weight(name, weight)

    def ask(self, what: bytes, pairs: list[tuple[bytes, str]]) -> Counter[str]:
        """Send a store or lookup command for each (key, server name) pair. Count the replies by text."""
        self._answers.clear()
        for key, name in pairs:
            self.asker.ask(self._parent.endpoint(name), what + b" " + key, key, TIMEOUT_S)
        run_until(self._loop, lambda: self._answers.total() == len(pairs), f"{len(pairs)} answers")
        return self._answers

    def keep(self) -> None:
        self.ask(b"keep", [(key, name) for key in KEYS for name in self.rendezvous.owners(key, COPIES)])

    def owners(self) -> dict[bytes, str]:
        return {key: self.rendezvous.owner(key) for key in KEYS}

    def _replied(self, _key: bytes, body: bytes, _data: bytes) -> None:
        self._answers[body.decode()] += 1

    def _expired(self, _key: bytes) -> None:
        self._answers["no answer"] += 1


def run(fault: bool) -> None:
    with Parent(__name__, "client") as parent:
        keeper = Keeper(parent)
        for name, weight in (("small", 1), ("middle", 1), ("large", 2)):
            keeper.add(name, weight)
        keeper.keep()
        before = keeper.owners()
        parent.say(f"{len(KEYS)} keys, each on {COPIES} server groups; group 'large' has double weight")
        parent.say(f"primary copies per group: {shares(before)}")
        if fault:
            parent.kill("middle")
            keeper.rendezvous.remove("middle")
        else:
            keeper.add("new", 1)
        after = keeper.owners()
        moves = Counter((before[key], after[key]) for key in KEYS if before[key] != after[key])
        for (old, new), count in sorted(moves.items()):
            parent.say(f"{count} keys move from {old} to {new}")
        parent.say(f"{moves.total()} of {len(KEYS)} keys move; primary copies per group: {shares(after)}")
        if not fault:
            keeper.keep()
        found = keeper.ask(b"have", [(key, after[key]) for key in KEYS])
        parent.say(f"looked up each key on its highest-ranked group: {found['yes']} of {len(KEYS)} found")


def shares(owners: dict[bytes, str]) -> str:
    counts = Counter(owners.values())
    return ", ".join(f"{name} {count}" for name, count in sorted(counts.items()))


if __name__ == "__main__":
    play({"group": group})
