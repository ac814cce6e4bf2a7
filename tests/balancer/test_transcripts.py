"""What the balancer does, as stories: the files in transcripts/, played on a desk.

Clients say Reserve, Await, Remove and Locate; servers Hello and Stored, and what they were asked for, such as
SumsAre. Besides:

    given web-1 and web-2            servers that have joined
    given /a on web-1 and web-2      a page that is visible, and who holds it
    given web-1 is silent            it sends and answers nothing from now on
    disk -> balancer: Persisted      the next decision is durable
    until 3.5 s                      time passes: servers beat, and answer what they are asked

Times are seconds since the beginning. Probes of response time are left out, and questions to servers
whether they reach each other.
"""

from pathlib import Path
from typing import Any

import pytest

from dws.balancer.core.events import (
    Answered,
    Ask,
    ClientAsked,
    Connect,
    Disconnect,
    Persist,
    Push,
    ServerAsked,
)
from dws.protocol.config import Config
from dws.protocol.effects import Answer, Log
from dws.protocol.messages import Locate, Located, Ping, Reach
from dws.protocol.names import format_version
from tests.balancer.desk import Desk, Figure, page, record
from tests.support.transcripts import Player, body_in, check, names_in, pages_in, tell

FILES = sorted(Path(__file__).with_name("transcripts").glob("*.txt"))


class Story(Player, Desk):
    def __init__(self) -> None:
        super().__init__(config=Config())
        self.bodies: dict[str, bytes] = {}
        self.puts = 0
        self.last_put: dict[str, int] = {}
        """Who → the last that he asked for a place for."""

    def given(self, what: str) -> None:
        page_name, on, holders = what.rpartition(" on ")
        if on:
            self.puts += 1
            self.put(self.puts, page_name, body_in(""), on=tuple(names_in(holders)))
        elif what.endswith(" is silent"):
            self.silent.add(what.removesuffix(" is silent"))
        else:
            for name in names_in(what):
                self.join(name)

    def say(self, what: str, text: str) -> None:
        match what:
            case "Reserve":
                name, _, size = text.partition(", ")
                self.bodies[name] = body_in(size)
                self.puts += 1
                self.last_put[self.speaker] = self.puts
                self.reserve(self.puts, page(name, self.bodies[name]), copies=0)
            case "Await":
                asked = int(text.removeprefix("asked") or 0)
                self.await_(self.last_put[self.speaker], seen=self.config.copies, asked=asked)
            case "Remove":
                self.puts += 1
                self.remove(self.puts, text)
            case "Locate":
                self.ask(Locate([text]))
            case "Hello":
                self.hello_once()
            case "Stored":
                self.stored(text)
            case "Persisted":
                self.fsync(1)
            case _:
                self.answer(what)

    def hello_once(self) -> None:
        name = self.speaker
        figure = self.figures.setdefault(name, Figure(name, name.encode().ljust(16, b"."), 1 << 32))
        welcome = self.report(figure.hello())
        figure.no = welcome.number
        figure.told = (welcome.cluster, welcome.epoch, welcome.nonce, welcome.decision)

    def stored(self, text: str) -> None:
        figure, pages = self.figures[self.speaker], pages_in(text)
        if text.startswith("dropped"):
            self.store_on(figure, drop=tuple(pages))
        else:
            bodies = (self.bodies.get(name, body_in("")) for name, _ in pages)
            self.store_on(figure, *(record(*each, body) for each, body in zip(pages, bodies, strict=True)))

    def answer(self, what: str) -> None:
        """The speaker answers what it was asked."""
        figure = self.figures[self.speaker]
        for ask in self.asks:
            answer = self.answer_of(figure, ask.message)
            if ask.server == figure.no and type(answer).__name__ == what:
                self.asks.remove(ask)
                self.happen(Answered(ask.tag, answer))
                return
        raise ValueError(f"nobody asked {figure.name} for {what}")

    # -- what comes of it ---------------------------------------------------------------------

    def happen(self, event: Any) -> None:
        if isinstance(event, ClientAsked | ServerAsked):
            self.asked_by[event.token] = self.speaker
        super().happen(event)

    def _lay_out(self, effect: Any) -> None:
        super()._lay_out(effect)
        match effect:
            case Answer(token, Located(pages=pages)):
                self.tell(f"balancer -> {self.asked_by[token]}: Located {self.places(pages)}")
            case Answer(token, message):
                self.tell(f"balancer -> {self.asked_by[token]}: {tell(message)}")
            case Persist(decision):
                self.tell(f"balancer -> disk: {tell(decision)}")
            case Push(server):
                self.tell(f"balancer -> {self.figure(server).name}: {tell(self.jobs[-1].message)}")
            case Ask(server, message) if not isinstance(message, Ping | Reach):
                self.tell(f"balancer -> {self.figure(server).name}: {tell(message)}")
            case Connect(server):
                self.tell(f"balancer connects to {self.figure(server).name}")
            case Disconnect(server):
                self.tell(f"balancer disconnects from {self.figure(server).name}")
            case Log(_, text):
                self.tell(f"balancer logs: {text}")

    def places(self, pages: list[Any]) -> str:
        """Version and holders of each page of a lookup, best holder first."""
        found = [(each[0], [self.figure(no).name for no in each[4]]) for each in pages if each]
        each = [f"version {format_version(version)} on {', '.join(names)}" for version, names in found]
        return "; ".join(each) or "nowhere"


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_balancer_behaviour_matches_its_transcripts(path: Path) -> None:
    check(path, Story().play)
