"""kill -9 of the balancer, the primary or the backup at each step of a put, reached without chance.

The put is the client's own. `Steps` watches what this process sends and stops it for a deed where the step is
reached: before or after one of the put's messages goes out, or in the put's own progress report. What must
come about there and stay so, such as one copy stored and not two, or a decision handed to the disk and not
yet written, is held by the disks of the nodes (`hold_disk`). So at every kill it is known how far the put had
come. Where a put is to end at its deadline, the client's clock is put forward at that step.
"""

import io
import random
import time
from collections.abc import Callable
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from blake3 import blake3

from dws.errors import DwsError, NeverStored, OutcomeUnknown, TimedOut, Unreachable
from dws.protocol.limits import DEADLINE_MAX_S, MIB
from dws.protocol.messages import (
    ABSENT,
    ANY,
    Await,
    Commit,
    CommitPage,
    Ping,
    PutPage,
    Reserve,
    Stage,
    Staged,
    StagePart,
)
from dws.sdk.client import Progress, PutResult
from dws.sdk.transport import dispatcher, thread_runner
from patterns.zeromq.calls import Calls
from tests.support.launcher.launch import NodeCluster
from tests.support.launcher.wire import Wire
from tests.support.waiting import until

pytestmark = pytest.mark.slow

BEFORE_RESERVE = "before Reserve"
RESERVED = "after Reserve"
STAGING = "during Stage"
COMMITTING = "after Commit was sent"
ONE_STORED = "after one of two has stored"
DECIDING = "while the decision is written"
DECIDED = "when it is written, and nobody told"
VISIBLE = "just after it is visible"

PUT_S = 60.0

Deed = Callable[[str], None]


class Steps:
    """Does each deed once, when its step of a put is reached, with the name of the put's primary
    ("" before there is one)."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, cluster: NodeCluster) -> None:
        self.deeds: dict[str, Deed] = {}
        self._cluster = cluster
        self._primary = ""
        call = Calls.call

        def stepped(calls: Any, endpoint: str, body: bytes, *rest: Any) -> int:
            kind = msgspec.msgpack.decode(body)[0]
            self._before(kind, endpoint)
            request_id = call(calls, endpoint, body, *rest)
            self._after(kind)
            return request_id

        monkeypatch.setattr(Calls, "call", stepped)

    def _before(self, kind: str, endpoint: str) -> None:
        if kind == "reserve":
            self.reached(BEFORE_RESERVE)
        elif kind == "stage":
            nodes = self._cluster.nodes.values()
            self._primary = next((node.name for node in nodes if node.endpoint == endpoint), "")
            self.reached(RESERVED)

    def _after(self, kind: str) -> None:
        if kind == "stage":
            self.reached(STAGING)
        elif kind == "commit":
            self.reached(COMMITTING)

    def progress(self, progress: Progress) -> None:
        if progress.copies_stored:
            self.reached(ONE_STORED if progress.copies_stored == 1 else DECIDING)

    def reached(self, step: str) -> None:
        deed = self.deeds.pop(step, None)
        if deed is not None:
            deed(self._primary)


def body_of(seed: int) -> bytes:
    """Two chunks and a bit: a page with staged files and a digest list."""
    return random.Random(seed).randbytes(2 * MIB + 4321)


class Kills:
    """Puts, in each of which one node is killed at one step."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, cluster: NodeCluster) -> None:
        self.victim = ""
        self.cluster = cluster
        self.held = ExitStack()
        self.steps = Steps(monkeypatch, cluster)
        self._step = self._role = ""
        self._restart = True
        self._ahead_s = 0.0
        self._files_before: dict[str, set[str]] = {}
        clock = SimpleNamespace(monotonic=lambda: time.monotonic() + self._ahead_s)
        for module in (dispatcher, thread_runner):
            monkeypatch.setattr(module, "time", clock)

    def put(
        self, role: str, step: str, pages: dict[str, Any], *, restart: bool = True, timeout_s: float = PUT_S
    ) -> PutResult:
        """The put, in the midst of which the node in this role is killed. A balancer is restarted at once,
        and so is a "restarted primary". Without `restart` the put's time runs out instead."""
        self._role, self._step, self._restart = role, step, restart
        self._files_before = {name: self._files(name) for name in self.cluster.webservers}
        self.steps.deeds = {step: self._kill}
        if step == DECIDED:
            # Before it asks for the outcome, the client waits until others see it.
            self.steps.deeds = {COMMITTING: lambda primary: self._kill_when_seen(primary, next(iter(pages)))}
        if step == ONE_STORED:
            self.steps.deeds[RESERVED] = lambda primary: self.hold(*self.others(primary))
        if step == DECIDING:
            self.hold("balancer")
        return self.put_through(pages, timeout_s)

    def put_through(self, pages: dict[str, Any], timeout_s: float = PUT_S) -> PutResult:
        """The put, and every deed of `steps` in the midst of it."""
        try:
            with self.cluster.client() as client:
                result = client.put(pages, on_progress=self.steps.progress, timeout_s=timeout_s)
                self.steps.reached(VISIBLE)
                return result
        finally:
            self._ahead_s = 0.0
            self.held.close()
            assert not self.steps.deeds, f"the put never came to {', '.join(self.steps.deeds)}"

    def run_out(self) -> None:
        """The put's deadline has come, however fast or slow it was."""
        # Past the batch's own: a put's time-out begins anew with a server's answer that is on its way.
        self._ahead_s = DEADLINE_MAX_S

    def hold(self, *names: str) -> None:
        for name in names:
            self.held.enter_context(self.cluster.hold_disk(name))

    def _kill(self, primary: str) -> None:
        if self._role == "balancer":
            self.victim = "balancer"
        else:
            self.victim = self._backup(primary) if self._role == "backup" else primary
        self.cluster.kill(self.victim)
        self.held.close()
        if not self._restart:
            self.run_out()
        elif self._role in ("balancer", "restarted primary"):
            self.cluster.start(self.victim)

    def _kill_when_seen(self, primary: str, name: str) -> None:
        until(lambda: self.cluster.holders(name), "the page is visible")
        self._kill(primary)

    def _backup(self, primary: str) -> str:
        """Who copies, as the disks tell; before anybody does, any other server."""
        others = self.others(primary)
        if self._step not in (DECIDING, VISIBLE):
            return others[0]
        return until(lambda: next(filter(self._has_news, others), None), "a backup has the page")

    def others(self, primary: str) -> list[str]:
        return [name for name in self.cluster.webservers if name != primary]

    def _has_news(self, name: str) -> bool:
        # The server may also have deleted a surplus copy of an earlier page in the meantime.
        return bool(self._files(name) - self._files_before[name])

    def _files(self, name: str) -> set[str]:
        return {path.name for path in (self.cluster.data(name) / "pages").glob("*/*")}


@pytest.fixture
def kills(cluster: Callable[..., NodeCluster], monkeypatch: pytest.MonkeyPatch) -> Kills:
    return Kills(monkeypatch, cluster(webservers=3, garbage_s=1.0))


# A put that can be made again outlives every kill


#: Every role and every step occurs at least once.
SAMPLE = [
    ("backup", BEFORE_RESERVE), ("balancer", RESERVED), ("primary", STAGING),
    ("restarted primary", COMMITTING), ("primary", ONE_STORED), ("backup", DECIDING),
    ("balancer", DECIDED), ("primary", VISIBLE),
]  # fmt: skip
#: What is not here is the same as the step after it: to a client whose Stage nobody answers, say, or to any
#: server but the primary before there is a backup.
OTHERS = {
    "balancer": (BEFORE_RESERVE, RESERVED, STAGING, COMMITTING, ONE_STORED, DECIDING, DECIDED, VISIBLE),
    # The client waits some seconds for a primary that has not answered a Stage.
    "primary": (STAGING, COMMITTING, DECIDING, VISIBLE),
    # Its copy counts again, and the backup must go on with that.
    "restarted primary": (STAGING, COMMITTING, ONE_STORED, DECIDING, VISIBLE),
    "backup": (BEFORE_RESERVE, STAGING, COMMITTING, ONE_STORED, VISIBLE),
}


@pytest.mark.parametrize(
    "planned",
    [
        pytest.param(SAMPLE, id="sample"),
        *(
            pytest.param([(role, step) for step in steps], id=role, marks=pytest.mark.release)
            for role, steps in OTHERS.items()
        ),
    ],
)
def test_put_succeeds_if_a_node_is_killed_at_any_step(kills: Kills, planned: list[tuple[str, str]]) -> None:
    cluster = kills.cluster
    for number, (role, step) in enumerate(planned):
        print(f"kill the {role} {step}")
        name, body = f"/{number}", body_of(number)
        kills.put(role, step, {name: body})
        if not cluster.is_running(kills.victim):
            # A victim that had stored it counts until it is dead: its copy may be one of the two.
            may_count = step not in (BEFORE_RESERVE, RESERVED, STAGING)
            cluster.check_stored(name, body, copies=1 if may_count else 2)
            cluster.start(kills.victim)
        cluster.wait_alive()
        cluster.check_stored(name, body)


# A put that cannot be made again, or not in time


def test_streamed_put_is_all_or_nothing_if_its_primary_is_killed(kills: Kills, is_release_run: bool) -> None:
    """The stream cannot be read twice, so the put may fail; then nothing of it turns up with the primary."""
    cluster, wanted = kills.cluster, {}
    for step in (STAGING, COMMITTING, ONE_STORED) if is_release_run else (ONE_STORED,):
        print(f"kill the primary {step}")
        name, body = f"/{step}", body_of(0)
        try:
            kills.put("primary", step, {name: io.BytesIO(body)}, timeout_s=6.0)
            wanted[name] = body
        except (NeverStored, TimedOut):
            pass
        cluster.start(kills.victim)
        cluster.wait_alive()
        # A later put is decided after whatever may have become of the first.
        later = f"/later{name}"
        with cluster.client() as client:
            client.put({later: b"later"})
            wanted[later] = b"later"
            assert {record.name for record in client.list()} == wanted.keys()
    for name, body in wanted.items():
        cluster.check_stored(name, body)


def test_reserved_put_raises_outcome_unknown_if_the_balancer_stays_down(
    kills: Kills, is_release_run: bool
) -> None:
    cluster, body = kills.cluster, body_of(0)
    undecided = (COMMITTING, ONE_STORED, DECIDING) if is_release_run else (DECIDING,)
    for step in (BEFORE_RESERVE, *undecided, DECIDED):
        print(f"kill the balancer {step}")
        # What was never reserved is known not to be there.
        error: type[DwsError] = Unreachable if step == BEFORE_RESERVE else OutcomeUnknown
        with pytest.raises(error, match=cluster.endpoint if step == BEFORE_RESERVE else None):
            kills.put("balancer", step, {"/page": body}, restart=False)
        cluster.start("balancer")
        cluster.wait_alive()
        with cluster.client() as client:
            # What had not been decided by then never is.
            assert [record.name for record in client.list()] == ["/page"] * (step == DECIDED)
            if step == DECIDED:
                cluster.check_stored("/page", body)
            client.put({"/page": b"again"})
            cluster.check_stored("/page", b"again")
            client.remove(["/page"])


def test_put_at_its_deadline_raises_never_stored_only_if_it_cannot_commit(kills: Kills) -> None:
    cluster, steps, body = kills.cluster, kills.steps, body_of(0)

    # Its decision is being written: nobody may say that it failed.
    kills.hold("balancer")
    steps.deeds = {DECIDING: lambda primary: kills.run_out()}
    with pytest.raises(OutcomeUnknown):
        kills.put_through({"/page": body})
    until(lambda: cluster.holders("/page"), "the decision is written")
    cluster.check_stored("/page", body)

    # One copy is stored, and the second on its way: it is over, and never comes.
    steps.deeds = {
        RESERVED: lambda primary: kills.hold(*kills.others(primary)),
        ONE_STORED: lambda primary: kills.run_out(),
    }
    with pytest.raises(NeverStored):
        kills.put_through({"/never": body})
    # The disks go on, and so does whatever was under way.
    until(lambda: sum(server.pages for server in cluster.servers().values()) == 2, "its copies are dropped")
    with cluster.client() as client:
        assert [record.name for record in client.list()] == ["/page"]


# What the balancer says, heard on the wire


class RawPut:
    """A put by hand, step by step."""

    def __init__(self, wire: Wire, balancer: str, name: str, body: bytes, condition: int = ANY) -> None:
        self.batch = random.randbytes(16)
        self._wire = wire
        self._balancer = balancer
        self._name = name
        self._body = body
        self._condition = condition

    def reserve(self) -> Any:
        epoch = self._wire.ask(self._balancer, Ping()).epoch
        page = PutPage(self._name, len(self._body), blake3(self._body).digest(), self._condition)
        self._reserved = self._wire.ask(self._balancer, Reserve(self.batch, epoch, [page], 2, 30.0))
        return self._reserved

    def store(self) -> Any:
        """Stage and Commit."""
        version, primary = self._reserved.version, self._reserved.primary
        parts = [StagePart(0, 0, len(self._body))]
        stage = Stage(self.batch, version, primary.incarnation, parts)
        assert isinstance(self._wire.ask(primary.endpoint, stage, self._body), Staged)
        page = CommitPage(0, self._name, len(self._body), blake3(self._body).digest(), "", 0.0)
        return self._wire.ask(primary.endpoint, Commit(self.batch, version, primary.incarnation, [page]))

    def outcome(self, seen: int = 2) -> Any:
        return self._wire.ask(self._balancer, Await(self.batch, seen, 5.0))


def test_competing_conditional_puts_get_an_outcome_only_once_it_is_durable(
    cluster: Callable[..., NodeCluster],
) -> None:
    running = cluster(webservers=2)
    with Wire() as wire:

        def two_puts() -> list[RawPut]:
            """One is being decided, and the other conflicts with a decision; but neither may be told yet."""
            puts = [RawPut(wire, running.endpoint, "/page", body, ABSENT) for body in (b"one", b"two")]
            for put in puts:
                put.reserve()
                put.store()
                assert put.outcome(seen=1).state == "open"
            return puts

        with running.hold_disk("balancer"):
            undone = two_puts()
            running.kill("balancer")
        running.start("balancer")
        running.wait_alive()
        assert [put.outcome().state for put in undone] == ["never", "never"]
        # What was told stays so, even for an id that the balancer heard of in Await only.
        assert [put.reserve().code for put in undone] == ["never", "never"]

        with running.hold_disk("balancer"):
            puts = two_puts()
        assert [put.outcome().state for put in puts] == ["visible", "conflict"]
        running.kill("balancer")
        running.start("balancer")
        running.wait_alive()
        # Of an epoch that has ended, what is in the catalog is known from all the rest.
        assert [put.outcome().state for put in [*puts, *undone]] == ["visible", "never", "never", "never"]
    running.check_stored("/page", b"one")
