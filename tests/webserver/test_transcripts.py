"""What a web server does, as stories: the files in transcripts/, played on a bench.

Clients say Stage, Commit and Doubt; the balancer Copy and Applied; another server Fetched. Besides:

    given /a.html                    a page that web-1 holds, and has reported
    given the disk returns other bytes of /a.html
    disk -> web-1: Written           the next write is durable
    disk -> web-1: Inspected         what was to be read back was read
    until 3.5 s                      time passes

Times are seconds since the beginning. Left out are hellos, and heartbeats but for the last one while the
disk owes an answer. The scrubber is switched off.
"""

from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from dws.protocol.config import Config
from dws.protocol.effects import Answer, Effects, Log
from dws.protocol.messages import Applied, Copy, Doubt, Fetched, Hello, ServerRef, Stored
from dws.webserver.events import (
    AskPeer,
    Inspect,
    JobCame,
    PeerAnswered,
    PeerAsked,
    ProcessMetrics,
    Report,
    Tick,
    Write,
)
from tests.balancer.desk import record
from tests.support.transcripts import Player, body_in, check, pages_in, tell
from tests.webserver.test_webserver import NONCE, Bench

FILES = sorted(Path(__file__).with_name("transcripts").glob("*.txt"))


class Story(Player, Bench):
    def __init__(self) -> None:
        super().__init__(config=Config(scrub_bytes_s=0))
        self.body = b""
        self.idle_at = self.now  # when the disk last owed nothing
        self.follow()
        # The bench sorts effects by kind; here their order counts.
        handle = self.server.handle
        self.server.handle = lambda event, now: self.note(handle(event, now))

    def given(self, what: str) -> None:
        name = what.removeprefix("the disk returns other bytes of ")
        if what != name:
            for held in self.store.held.values():
                if held.record.name == name:
                    held.data = b"other"
            return
        self.say("Stage", "")
        self.say("Commit", name)
        self.write()
        self.say("Applied", "")

    def say(self, what: str, text: str) -> None:
        match what:
            case "Stage":
                self.body = body_in(text)
                self.ask(self.stage(self.body), self.body)
            case "Commit":
                request = self.commit(self.body)
                request.pages[0].name = text
                self.ask(request)
            case "Doubt":
                self.ask(Doubt(pages_in(text)))
            case "Applied":
                self.told(Applied(self.store.number), Stored)
            case "Copy":
                pages, _, source = text.partition(", source ")
                records = [record(*each, body_in("")) for each in pages_in(pages)]
                ref = ServerRef(2, source, f"tcp://{source}:1", 1)
                self.happen(JobCame(Copy(NONCE, 15, ref, records)))
            case "Fetched":
                body = body_in(text)
                self.happen(PeerAnswered(self.asked.pop(0).tag, Fetched([len(body)]), memoryview(body)))
            case "Written":
                self.write(1)
            case "Inspected":
                self.inspect()
            case _:
                raise ValueError(f"{self.speaker} cannot say {what}")

    def wait(self, seconds: float) -> None:
        super().wait(seconds)
        beat = self.beats[-1]
        if beat.write_wait_s:
            self.tell(f"web-1 -> balancer: Beat, write_wait_s {beat.write_wait_s:.1f}")

    # -- what comes of it ---------------------------------------------------------------------

    def happen(self, event: Any) -> None:
        if not self.to_write:
            self.idle_at = self.now
        if isinstance(event, PeerAsked):
            self.asked_by[event.token] = self.speaker
        if isinstance(event, Tick):
            event = Tick(ProcessMetrics(write_wait_s=self.now - self.idle_at))
        super().happen(event)

    def note(self, effects: Effects) -> Effects:
        for effect in effects:
            match effect:
                case Answer(token=token, message=message):
                    self.tell(f"web-1 -> {self.asked_by[token]}: {tell(message)}")
                case Report(message=message) if not isinstance(message, Hello):
                    self.tell(f"web-1 -> balancer: {tell(message)}")
                case AskPeer(endpoint=endpoint, message=message):
                    self.tell(f"web-1 -> {urlsplit(endpoint).hostname}: {tell(message)}")
                case Write(op=op):
                    self.tell(f"web-1 -> disk: {tell(op)}")
                case Inspect():
                    self.tell(f"web-1 -> disk: {tell(effect)}")
                case Log(text=text):
                    self.tell(f"web-1 logs: {text}")
        return effects


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_web_server_behaviour_matches_the_transcript(path: Path) -> None:
    check(path, Story().play)
