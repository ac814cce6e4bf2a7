"""Runs doctor's checks beside the leading balancer, sends the alerts, and stores what it has sent.

A message is stored after its delivery, so a crash between the two repeats it and never loses it. Sending does
not depend on storing, because alerts matter most when the cluster cannot be written to.
"""

import logging
import time
from collections.abc import Sequence
from math import inf
from pathlib import Path
from typing import Final

import msgspec

from dws.auth.keys import ClusterKeys
from dws.doctor.alerts.control import read_state, remove_duplicates, url_of
from dws.doctor.alerts.courier import Courier
from dws.doctor.alerts.messages import AlertState, Message, Outcome
from dws.doctor.alerts.watching.notifier import CHECK_FAILED, LASTING_S, Notifier, Tracker
from dws.doctor.rules.findings import problem
from dws.errors import DwsError, IntegrityError
from dws.host.agent.output import FailureLog
from dws.protocol.messages import ABSENT, ALIVE
from dws.protocol.names import ALERT_STATE_PAGE
from dws.sdk.audited import RecordWrite, write_status
from dws.sdk.client import Client
from dws.tenancy.records.alerts import Receiver

_log = logging.getLogger("dws.alerts")

CHECK_INTERVAL_S: Final = 20.0
POLL_S: Final = 4.0
_SENDING_POLL_S: Final = 0.5
_STORE_TIMEOUT_S: Final = 5.0
_STORE_RETRY_S: Final = 20.0
#: After a failover, the web servers that hold the state need a moment to register.
_LOAD_WAIT_S: Final = 30.0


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


class Watcher:
    """Call `step` from one thread, while the local balancer leads and the cluster has receivers.

    `known` is the state to continue from if the cluster has none that can be read.
    """

    def __init__(self, client: Client, balancer: str, keys: Path | None, known: AlertState) -> None:
        # Most agents never send the cluster's alerts, and should not hold the checks in memory.
        from dws.doctor.background import Examiner

        self._client = client
        self._keys = ClusterKeys.load(keys) if keys else None
        self._examiner = Examiner(balancer, keys)
        self._stored, self._version = AlertState(), ABSENT
        self._channel = Channel(known, self._keys)
        self._storing = FailureLog("store the state of the alerts")
        self._tidying = FailureLog("remove a duplicate receiver of alerts")
        self._load_until = time.monotonic() + _LOAD_WAIT_S
        self._check_at = self._store_at = -inf

    @property
    def state(self) -> AlertState:
        return self._channel.notifier.state

    def step(self, receivers: Sequence[Receiver], cluster_name: str, host_name: str) -> float:
        """Do what is due, and return the pause before the next call. Raises DwsError."""
        self._load()
        if (now := time.monotonic()) >= self._check_at:
            self._check_at = now + CHECK_INTERVAL_S
            self._check(now)
        self._channel.deliver(receivers, cluster_name, host_name)
        self._store()
        with self._tidying.attempt():
            self._client.internal.run(remove_duplicates, receivers, self._keys)
        pause_s = _SENDING_POLL_S if self._channel.notifier.is_sending else POLL_S
        return max(0.0, min(pause_s, self._check_at - time.monotonic()))

    def close(self) -> None:
        self._examiner.close()
        self._channel.close()

    def _load(self) -> None:
        """Continue from the stored state, if another watcher has written it."""
        [page] = self._client.stat([ALERT_STATE_PAGE])
        if page is None:
            self._stored, self._version = AlertState(), ABSENT
        elif page.record.version == self._version and not page.holders:
            self._stored = AlertState()  # its copies are gone, so it must be stored again
        elif page.record.version != self._version:
            try:
                self._stored = self._client.internal.run(read_state)
            except DwsError as error:
                if time.monotonic() < self._load_until:
                    raise
                _log.warning("alerts may be repeated, because their state cannot be read: %s", error)
            else:
                self._channel.close()
                self._channel = Channel(self._stored, self._keys)
            self._version = page.record.version

    def _check(self, now: float) -> None:
        try:
            diagnosis, status = self._examiner.diagnose()
            findings = [*diagnosis.problems, *diagnosis.notices]
            offline = {it.name for it in status.servers if it.state != ALIVE}
        except Exception as error:
            # Even a bug in a check must reach the operator, who would take silence for health.
            _log.warning("the checks failed: %s", error, exc_info=not isinstance(error, DwsError))
            text = f"cannot check its own health: {error}"
            findings, offline = [problem(CHECK_FAILED, "cluster", text, "run `dws doctor`")], set()
        self._channel.tracker.observe(findings, offline, now, time.time())

    def _store(self) -> None:
        if (state := self.state) == self._stored or time.monotonic() < self._store_at:
            return
        self._store_at = time.monotonic() + _STORE_RETRY_S
        write = RecordWrite(ALERT_STATE_PAGE, None, {}, self._version, msgspec.json.encode(state))
        with self._storing.attempt():
            self._version = self._client.internal.run(write_status, write, _STORE_TIMEOUT_S)
            self._stored, self._store_at = state, -inf
