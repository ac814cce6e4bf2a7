"""The rules of `dws doctor` for the receivers of alerts."""

from collections.abc import Iterator, Sequence
from typing import Final

from dws.doctor.alerts.receivers import ReceiverInfo
from dws.doctor.rules.findings import Finding, notice, problem
from dws.tenancy.audit import time_text

_FAILING_S: Final = 60.0


def receiver_findings(receivers: Sequence[ReceiverInfo], now: float) -> Iterator[Finding]:
    if not receivers:
        text = "no alert is set up, so nobody is told about problems"
        yield notice("no-alerts", "cluster", text, "run `dws alert add URL` with a mail, chat or webhook URL")
    for it in receivers:
        removal = f"or remove it with `dws alert rm {it.id}`"
        if it.state == "unusable":
            remedy = f"add it again with `dws alert add {'--heartbeat ' * it.heartbeat}URL`, {removal}"
            yield problem("alert-failing", it.id, f"nothing is sent to {it.url}: {it.error}", remedy)
        elif it.error and it.failing_since and now - it.failing_since > _FAILING_S:
            text = f"deliveries to {it.url} have failed since {time_text(it.failing_since)}: {it.error}"
            remedy = f"repair the receiver and run `dws alert test {it.id}`, {removal}"
            yield problem("alert-failing", it.id, text, remedy)
