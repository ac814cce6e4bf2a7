"""What is left of a single balancer once another host may have taken over its catalog."""

from collections import Counter
from typing import Final

from dws.balancer.core.events import ClientAsked, ServerAsked, Tick
from dws.errors import TryAgain
from dws.protocol.effects import Answer, Effects
from dws.protocol.messages import Error, Locate

_TICK_S: Final = 0.1


class Retired:
    """A state machine that decides and acknowledges nothing, and sends every request to `successor`.

    For the balancer that it replaces, this is a crash: nobody learns of a decision that becomes durable
    later.
    """

    def __init__(self, successor: str, now: float) -> None:
        self.counters: Counter[str] = Counter()
        self.refusal = Error(TryAgain.code, f"the balancer is moving to {successor}", 0.1, leader=successor)
        self._next_tick = now

    def handle(self, event: object, now: float) -> Effects:
        if isinstance(event, Tick):
            self._next_tick = now + _TICK_S
        return [Answer(event.token, self.refusal)] if isinstance(event, ClientAsked | ServerAsked) else []

    def wake_at(self) -> float:
        return self._next_tick

    def locate(self, request: Locate, now: float) -> Error:
        return self.refusal
