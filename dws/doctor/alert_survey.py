"""What `dws doctor` reports about the receivers of alerts. A read key is enough."""

import time

from dws.doctor.alerts.control import list_receivers
from dws.doctor.rules.alerts import receiver_findings
from dws.doctor.rules.findings import Finding
from dws.protocol.messages import ClusterStatus
from dws.sdk.client import Client


def survey_alerts(client: Client, status: ClusterStatus) -> list[Finding]:
    receivers = client.internal.run(list_receivers, status.cluster)
    return list(receiver_findings(receivers, time.time()))
