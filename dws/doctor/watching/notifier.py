"""Decides what to send to each receiver, and when. It performs no I/O.

There is no queue of messages. A message is the difference between the current alerts and those that its
receiver knows, so a receiver that was down gets one message with the present state.
"""

from collections.abc import Sequence
from math import inf
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from dws.doctor.alerts.messages import Message, Outcome
from dws.doctor.alerts.receivers import Receiver
from dws.doctor.alerts.state import AlertState, Delivery
from dws.doctor.watching.tracker import Situation

REMINDER_S: Final = 86_400.0
HEARTBEAT_S: Final = 60.0
_BACKOFF_MIN_S: Final = 10.0
_BACKOFF_MAX_S: Final = 600.0
_RETRY_AFTER_MAX_S: Final = 3_600.0
#: The time of the last heartbeat is stored only this often, to keep an idle cluster from writing.
_HEARTBEAT_STORED_S: Final = 3_600.0


class _Line(Struct):
    """A receiver's stored deliveries, with the state of the current attempt."""

    delivery: Delivery = Delivery()
    in_flight: Message | None = None
    test_id: str = ""
    next_at: float = -inf
    backoff_s: float = _BACKOFF_MIN_S


class Notifier:
    """Call `finished` once for each message that `due` returns. A receiver has at most one in flight."""

    def __init__(self, state: AlertState) -> None:
        self._told = {it.key: it for it in state.alerts}
        self._lines = {name: _Line(it) for name, it in state.deliveries.items()}

    @property
    def state(self) -> AlertState:
        return AlertState(tuple(self._told.values()), {name: it.delivery for name, it in self._lines.items()})

    @property
    def is_sending(self) -> bool:
        return any(it.in_flight for it in self._lines.values())

    def due(
        self, receivers: Sequence[Receiver], situation: Situation, blank: Message, now: float
    ) -> dict[str, Message]:
        """Return the messages to send now, by receiver id. `blank` supplies their sender and their time."""
        busy = {name: it for name, it in self._lines.items() if it.in_flight}
        self._lines = busy | {it.id: self._lines.get(it.id) or _Line() for it in receivers}
        self._forget_resolved()
        # The alert about a failing heartbeat URL could never end if it stopped the heartbeats.
        harmless = {("alert-failing", it.id) for it in receivers if it.is_heartbeat}
        is_well = {*situation.pending, *(it.key for it in situation.alerts)} <= harmless
        messages = {}
        for receiver in (it for it in receivers if it.id not in busy):
            line = self._lines[receiver.id]
            line.test_id = receiver.test_id
            is_test = line.test_id != line.delivery.test_id
            if now < line.next_at and not is_test:
                continue
            if receiver.is_heartbeat:
                line.in_flight = replace(blank, event="heartbeat") if is_well or is_test else None
            elif is_test:
                line.in_flight = replace(blank, event="test")
            else:
                line.in_flight = self._news(line, situation, blank)
            if line.in_flight:
                messages[receiver.id] = line.in_flight
        return messages

    def finished(self, receiver_id: str, outcome: Outcome, now: float) -> None:
        line = self._lines[receiver_id]
        message, line.in_flight, delivery = line.in_flight, None, line.delivery
        assert message is not None
        is_heartbeat = message.event == "heartbeat"
        if line.test_id != delivery.test_id:
            delivery = replace(delivery, test_id=line.test_id, test_error=outcome.error)
        if outcome.error:
            since = delivery.failing_since or message.at
            line.delivery = replace(delivery, error=outcome.error, failing_since=since)
            line.next_at = now + max(line.backoff_s, min(outcome.retry_after_s, _RETRY_AFTER_MAX_S))
            line.backoff_s = min(2 * line.backoff_s, HEARTBEAT_S if is_heartbeat else _BACKOFF_MAX_S)
            return
        if not is_heartbeat or abs(message.at - delivery.sent_at) >= _HEARTBEAT_STORED_S:
            delivery = replace(delivery, sent_at=message.at)
        if message.event not in ("test", "heartbeat"):
            listed = {it.key: it for it in (*message.new, *message.ongoing)}
            told = {*delivery.told, *listed} - {it.key for it in message.resolved}
            delivery = replace(delivery, told=tuple(sorted(told)), told_at=message.at)
            self._told |= listed
        line.delivery = replace(delivery, error="", failing_since=0.0)
        line.next_at, line.backoff_s = now + (HEARTBEAT_S if is_heartbeat else 0.0), _BACKOFF_MIN_S
        self._forget_resolved()

    def _news(self, line: _Line, situation: Situation, blank: Message) -> Message | None:
        told, current = line.delivery.told, {it.key for it in situation.alerts}
        alerts = [it for it in situation.alerts if it.key not in situation.fading]
        message = replace(
            blank,
            new=tuple(it for it in alerts if it.key not in told),
            ongoing=tuple(it for it in alerts if it.key in told),
            resolved=tuple(it for key, it in self._told.items() if key in told and key not in current),
        )
        if message.new or message.resolved:
            return replace(message, event="problem" if message.new else "resolved")
        # With abs(), a clock that was far ahead cannot silence the reminders.
        is_due = message.ongoing and abs(blank.at - line.delivery.told_at) >= REMINDER_S
        return replace(message, event="reminder") if is_due else None

    def _forget_resolved(self) -> None:
        keys = {key for line in self._lines.values() for key in line.delivery.told}
        self._told = {key: it for key, it in self._told.items() if key in keys}
