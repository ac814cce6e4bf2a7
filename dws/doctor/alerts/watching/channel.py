"""Connects the tracker and the notifier, which decide what to send, to the courier, which sends it."""

import logging
import time
from collections.abc import Sequence

from dws.auth.keys import ClusterKeys
from dws.doctor.alerts.control import url_of
from dws.doctor.alerts.courier import Courier
from dws.doctor.alerts.messages import Message, Outcome
from dws.doctor.alerts.state import AlertState
from dws.doctor.alerts.watching.notifier import Notifier
from dws.doctor.alerts.watching.tracker import LASTING_S, Tracker
from dws.errors import IntegrityError
from dws.tenancy.records.alerts import Receiver

_log = logging.getLogger("dws.alerts")


class Channel:
    """Continues from a stored state. Give findings to `tracker`, and call `deliver` every few seconds."""

    def __init__(self, state: AlertState, keys: ClusterKeys | None, lasting_s: float = LASTING_S) -> None:
        self.tracker = Tracker(state.alerts, lasting_s)
        self.notifier = Notifier(state)
        self._keys = keys
        self._courier = Courier()

    def deliver(self, receivers: Sequence[Receiver], cluster_name: str, host_name: str) -> None:
        """Collect the outcomes of earlier messages, and start sending those that are due, without waiting."""
        for receiver_id, outcome in self._courier.poll().items():
            self._finish(receiver_id, outcome)
        template = Message("test", cluster_name, host_name, time.time())
        due = self.notifier.due(receivers, self.tracker.situation, template, time.monotonic())
        parcels = {}
        for receiver in (it for it in receivers if it.id in due):
            if not receiver.is_heartbeat:
                _log.info("sending a %s message to the receiver %s", due[receiver.id].event, receiver.id)
            try:
                parcels[receiver.id] = url_of(receiver, self._keys), due[receiver.id]
            except IntegrityError as error:
                self._finish(receiver.id, Outcome(str(error)))
        if parcels:
            self._courier.send(parcels)

    def close(self) -> None:
        self._courier.close()

    def _finish(self, receiver_id: str, outcome: Outcome) -> None:
        if outcome.error:
            _log.warning("cannot deliver to the receiver %s: %s", receiver_id, outcome.error)
        self.notifier.finished(receiver_id, outcome, time.monotonic())
