"""Decides what to send to each receiver, and when. It performs no I/O.

There is no queue of messages. A message is the difference between the current alerts and those that its
receiver knows, so a receiver that was down gets one message with the present state.
"""

from collections.abc import Sequence
from math import inf
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from dws.doctor.alerts.messages import AlertState, Delivery, Message, Outcome
from dws.doctor.alerts.watching.tracker import Situation
from dws.doctor.rules.hosts import REPAIRED
from dws.tenancy.records.alerts import Receiver

REMINDER_S: Final = 86_400.0
HEARTBEAT_S: Final = 60.0
_BACKOFF_MIN_S: Final = 10.0
_BACKOFF_MAX_S: Final = 600.0
_RETRY_AFTER_MAX_S: Final = 3_600.0
#: The time of the last heartbeat is stored only this often, to keep an idle cluster from writing.
_HEARTBEAT_STORED_S: Final = 3_600.0


class _ReceiverState(Struct):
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
        self._entries = {name: _ReceiverState(it) for name, it in state.deliveries.items()}

    @property
    def state(self) -> AlertState:
        return AlertState(
            tuple(self._told.values()), {name: it.delivery for name, it in self._entries.items()}
        )

    @property
    def is_sending(self) -> bool:
        return any(it.in_flight for it in self._entries.values())

    def due(
        self, receivers: Sequence[Receiver], situation: Situation, template: Message, now: float
    ) -> dict[str, Message]:
        """Return the messages to send now, by receiver id. `template` has their sender and time."""
        busy = {name: it for name, it in self._entries.items() if it.in_flight}
        self._entries = busy | {it.id: self._entries.get(it.id) or _ReceiverState() for it in receivers}
        self._forget_resolved()
        # The alert about a failing heartbeat URL could never end if it stopped the heartbeats.
        harmless = {("alert-failing", it.id) for it in receivers if it.is_heartbeat}
        keys = {*situation.pending, *(it.key for it in situation.alerts)}
        is_well = all(code == REPAIRED for code, _ in keys - harmless)
        messages = {}
        for receiver in (it for it in receivers if it.id not in busy):
            entry = self._entries[receiver.id]
            entry.test_id = receiver.test_id
            is_test = entry.test_id != entry.delivery.test_id
            if now < entry.next_at and not is_test:
                continue
            if receiver.is_heartbeat:
                entry.in_flight = replace(template, event="heartbeat") if is_well or is_test else None
            elif is_test:
                entry.in_flight = replace(template, event="test")
            else:
                entry.in_flight = self._next_message(entry, situation, template)
            if entry.in_flight:
                messages[receiver.id] = entry.in_flight
        return messages

    def finished(self, receiver_id: str, outcome: Outcome, now: float) -> None:
        entry = self._entries[receiver_id]
        message, entry.in_flight, delivery = entry.in_flight, None, entry.delivery
        assert message is not None
        is_heartbeat = message.event == "heartbeat"
        if entry.test_id != delivery.test_id:
            delivery = replace(delivery, test_id=entry.test_id, test_error=outcome.error)
        if outcome.error:
            since = delivery.failing_since or message.at
            entry.delivery = replace(delivery, error=outcome.error, failing_since=since)
            entry.next_at = now + max(entry.backoff_s, min(outcome.retry_after_s, _RETRY_AFTER_MAX_S))
            entry.backoff_s = min(2 * entry.backoff_s, HEARTBEAT_S if is_heartbeat else _BACKOFF_MAX_S)
            return
        if not is_heartbeat or abs(message.at - delivery.sent_at) >= _HEARTBEAT_STORED_S:
            delivery = replace(delivery, sent_at=message.at)
        if message.event not in ("test", "heartbeat"):
            listed = {it.key: it for it in (*message.new, *message.ongoing)}
            told = {*delivery.told, *listed} - {it.key for it in message.resolved}
            delivery = replace(delivery, told=tuple(sorted(told)), told_at=message.at)
            self._told |= listed
        entry.delivery = replace(delivery, error="", failing_since=0.0)
        entry.next_at, entry.backoff_s = now + (HEARTBEAT_S if is_heartbeat else 0.0), _BACKOFF_MIN_S
        self._forget_resolved()

    def _next_message(self, entry: _ReceiverState, situation: Situation, template: Message) -> Message | None:
        told, current = entry.delivery.told, {it.key for it in situation.alerts}
        alerts = [it for it in situation.alerts if it.key not in situation.fading]
        message = replace(
            template,
            new=tuple(it for it in alerts if it.key not in told),
            ongoing=tuple(it for it in alerts if it.key in told),
            resolved=tuple(it for key, it in self._told.items() if key in told and key not in current),
        )
        if message.new or message.resolved:
            return replace(message, event="problem" if message.new else "resolved")
        # With abs(), a clock that was far ahead cannot silence the reminders.
        is_due = message.ongoing and abs(template.at - entry.delivery.told_at) >= REMINDER_S
        return replace(message, event="reminder") if is_due else None

    def _forget_resolved(self) -> None:
        keys = {key for entry in self._entries.values() for key in entry.delivery.told}
        self._told = {key: it for key, it in self._told.items() if key in keys}
