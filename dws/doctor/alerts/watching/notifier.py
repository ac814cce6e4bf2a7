"""Decides which of doctor's findings are alerts, and what to send to each receiver. It performs no I/O.

`Tracker` keeps a finding *pending* until it has appeared in every check for a minute. It is then an alert,
until it has been absent for a minute. Restarts and brief relapses therefore send nothing.

`Notifier` has no queue of messages. A message is the difference between the current alerts and those that its
receiver knows, so a receiver that was down gets one message with the present state.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence, Set
from math import inf
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from dws.doctor.alerts.messages import Alert, AlertKey, AlertState, Delivery, Message, Outcome
from dws.doctor.rules.findings import Finding, is_unchecked
from dws.doctor.rules.hosts import LOSS, REPAIRED
from dws.tenancy.records.alerts import Receiver

LASTING_S: Final = 60.0
#: The code of the finding that stands for a run of doctor without any result.
CHECK_FAILED: Final = "doctor-failed"
#: Further findings with the same code share one alert.
PER_CODE_MAX: Final = 10

_OTHERS: Final = "others"
_TEXT_MAX_CHARS: Final = 1_000
#: How long an alert must be absent while some checks are skipped, one of which may have raised it.
_UNCHECKED_S: Final = 600.0
#: The notices that are sent as alerts, each with the problem that it can turn into.
_WARNINGS: Final = {
    REPAIRED: LOSS,
    "disk-low": "disk-full",
    "disk-filling": "disk-full",
    "inodes-low": "disk-full",
    "certificate-ends": "certificate",
    "host-certificate-failed": "host-certificate-expired",
    "host-certificate-expiring": "host-certificate-expired",
}
#: The problems that mean that a host or a node is not running, or is only just back.
_OUTAGES: Final = frozenset({"host-down", "dead", "suspect", "not-synced", "balancer-away"})
#: What an outage implies. A rolling restart would otherwise keep these alive from one host to the next.
_CONSEQUENCES: Final = frozenset(
    {"too-few-copies", "etcd-member-down", "etcd-no-spare", "no-standby", "not-highly-available"}
)

REMINDER_S: Final = 86_400.0
HEARTBEAT_S: Final = 60.0
_BACKOFF_MIN_S: Final = 10.0
_BACKOFF_MAX_S: Final = 600.0
_RETRY_AFTER_MAX_S: Final = 3_600.0
#: The time of the last heartbeat is stored only this often, to keep an idle cluster from writing.
_HEARTBEAT_STORED_S: Final = 3_600.0


class Situation(Struct, frozen=True):
    """The alerts, with outages first and warnings last.

    Attributes:
        fading: Those alerts that the last check did not find, and that will end unless they come back.
        pending: The findings that are not alerts yet.
    """

    alerts: Sequence[Alert]
    fading: Set[AlertKey] = frozenset()
    pending: Set[AlertKey] = frozenset()


class _Sighting(Struct):
    alert: Alert
    first_at: float
    is_pending: bool = True
    absent_since: float | None = None


class Tracker:
    """Turns a series of checks into alerts. `inherited` are the alerts that an earlier sender announced."""

    def __init__(self, inherited: Iterable[Alert] = (), lasting_s: float = LASTING_S) -> None:
        self._lasting_s = lasting_s
        self._sightings = {it.key: _Sighting(it, 0.0, is_pending=False) for it in inherited}

    @property
    def situation(self) -> Situation:
        alerts = (it.alert for it in self._sightings.values() if not it.is_pending)
        return Situation(
            sorted(alerts, key=lambda it: (it.code not in _OUTAGES, it.code in _WARNINGS)),
            fading={key for key, it in self._sightings.items() if it.absent_since is not None},
            pending={key for key, it in self._sightings.items() if it.is_pending},
        )

    def observe(self, findings: Sequence[Finding], offline: Set[str], now: float, unix_now: float) -> None:
        """Take the result of one check. `offline` names the web servers that are not running."""
        found = [it for it in findings if it.level == "problem" or it.code in _WARNINGS]
        down = {it.where for it in found if it.code in _OUTAGES}
        present = self._note([it for it in found if not (down and it.code in _CONSEQUENCES)], now, unix_now)
        has_failed = any(it.code == CHECK_FAILED for it in found)
        is_partial = any(map(is_unchecked, findings))
        for key, sighting in list(self._sightings.items()):
            code, where = key
            is_masked = bool(down) and (code in _CONSEQUENCES or where in down or where in offline)
            if key not in present and sighting.is_pending:
                del self._sightings[key]
            elif key in present or has_failed or is_masked or (_WARNINGS.get(code), where) in present:
                sighting.absent_since = None
            elif sighting.absent_since is None:
                sighting.absent_since = now
        self._advance(now, _UNCHECKED_S if is_partial else LASTING_S)

    def _note(self, findings: Iterable[Finding], now: float, unix_now: float) -> set[AlertKey]:
        """Record the findings with their latest texts, and return their keys."""
        counts = Counter(code for code, _ in self._sightings)
        present: set[AlertKey] = set()
        for it in findings:
            key, text = (it.code, it.where), it.text[:_TEXT_MAX_CHARS]
            # A truncated command could act on the wrong files.
            remedy = it.next if len(it.next) <= _TEXT_MAX_CHARS else "run `dws doctor`"
            if key not in self._sightings and counts[it.code] >= PER_CODE_MAX:
                key, text, remedy = (it.code, _OTHERS), "have the same problem", "list them with `dws doctor`"
            if (known := self._sightings.get(key)) is None:
                counts[it.code] += 1
                self._sightings[key] = _Sighting(Alert(*key, text, remedy, unix_now), now)
            elif key not in present:
                known.alert = Alert(*key, text, remedy, known.alert.since)
            present.add(key)
        return present

    def _advance(self, now: float, fading_s: float) -> None:
        """Turn lasting findings into alerts, and resolve the alerts that were absent for `fading_s`."""
        sightings = self._sightings.items()
        present_s = {key: now - it.first_at for key, it in sightings if it.is_pending}
        absent_s = {key: now - it.absent_since for key, it in sightings if it.absent_since is not None}
        for key in _due_together(present_s, self._lasting_s):
            self._sightings[key].is_pending = False
        for key in _due_together(absent_s, fading_s):
            del self._sightings[key]


def _due_together(ages_s: Mapping[AlertKey, float], period_s: float) -> list[AlertKey]:
    """Once one key is `period_s` old, return all keys at least half as old; they often share a cause."""
    is_any_due = any(age_s >= period_s for age_s in ages_s.values())
    return [key for key, age_s in ages_s.items() if is_any_due and age_s >= period_s / 2]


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
