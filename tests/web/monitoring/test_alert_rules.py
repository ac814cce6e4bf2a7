"""The alert rules that are shipped, as Prometheus' own promtool evaluates them."""

import json
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).resolve().parents[3]
RULES = ROOT / "deploy" / "prometheus" / "dws-alerts.yml"
DAY_S = 86_400

ALIVE = 'dws_server_state{server="web-1",state="alive"}'
AWAY = 'dws_balancer_state{balancer="b",state="away"}'
FREE = 'dws_server_free_bytes{server="web-1"}'
BUCKET = 'dws_bucket_size_bytes{bucket="shop"}'
NO_COPY = 'dws_pages_by_copies{copies="0"}'
ONE_COPY = 'dws_pages_by_copies{copies="1"}'
END = 'dws_certificate_end_timestamp_seconds{node="web-1"}'
CLOCK = 'dws_clock_offset_seconds{node="web-1"}'
HOST = 'dws_host_certificate_state{host="a.test",state="valid",cause=""}'
FRONT_END = 'dws_front_end_state{front_end="gateway",state="dead"}'
MEMBER = 'dws_etcd_member_state{member="a",state="down"}'
ETCD_SIZE = 'dws_etcd_size_bytes{member="a"}'
INODES = 'dws_server_inodes{server="web-1"}'
FREE_INODES = 'dws_server_free_inodes{server="web-1"}'
FULL_IN = 'dws_server_full_in_seconds{server="web-1"}'
S3_OK = 'dws_s3_requests_total{operation="GetObject",status="200"}'
BACKUP = 'dws_backup_state{state="ok"}'
SCHEDULED = "dws_backup_scheduled{}"
#: The value of each gauge, and the increase per minute of each counter.
HEALTHY = {
    "up{}": 1, "dws_balancer_up{}": 1, "dws_shared_log_trouble{}": 0, "dws_copies_wanted{}": 2,
    'dws_server_stored_bytes{server="web-1"}': 89, FREE: 11, ALIVE: 1, AWAY: 0, NO_COPY: 0, ONE_COPY: 0,
    END: 22 * DAY_S, CLOCK: -1, HOST: 1, FRONT_END: 0, MEMBER: 0, ETCD_SIZE: 80,
    ETCD_SIZE.replace("size", "quota"): 100, INODES: 100, FREE_INODES: 10, FULL_IN: 7 * DAY_S,
    "dws_refused_upload_bytes{}": 0, S3_OK: 100, BACKUP: 1, SCHEDULED: 1,
}  # fmt: skip
#: What two gateways tell otherwise than of a healthy cluster → all alerts, and how many of each.
CASES: list[tuple[dict[str, int], dict[str, int]]] = [
    ({}, {}),
    ({"up{}": 0}, {"DwsGatewayDown": 2}),
    ({"dws_balancer_up{}": 0}, {"DwsNoLeader": 2}),
    ({"dws_shared_log_trouble{}": 1}, {"DwsSharedLogTrouble": 1}),
    ({AWAY: 1}, {"DwsBalancerAway": 1}),
    ({ALIVE: 0, FREE: 0}, {"DwsServerNotAlive": 1}),
    ({ALIVE: 0, ALIVE.replace("alive", "draining"): 1}, {}),
    ({NO_COPY: 3}, {"DwsPagesWithoutCopy": 1}),
    ({ONE_COPY: 3}, {"DwsPagesWithOneCopy": 1}),
    ({ONE_COPY: 3, "dws_copies_wanted{}": 1}, {}),
    ({FREE: 9}, {"DwsDiskLow": 1}),
    ({"dws_kept_bytes{}": 5}, {}),
    ({"dws_kept_bytes{}": 6}, {"DwsHistoryFillsDisks": 1}),
    ({BUCKET: 89, BUCKET.replace("size", "quota"): 100}, {}),
    ({BUCKET: 90, BUCKET.replace("size", "quota"): 100}, {"DwsBucketNearlyFull": 1}),
    ({END: 20 * DAY_S}, {"DwsCertificateEndsSoon": 1}),
    ({END: 0}, {"DwsCertificateExpired": 1}),
    ({HOST.replace("valid", "pending"): 1, HOST.replace("valid", "none"): 1}, {}),
    ({HOST.replace("valid", "failed"): 1}, {"DwsHostCertificateFailed": 1}),
    ({HOST.replace("valid", "expiring"): 1}, {"DwsHostCertificateExpiring": 1}),
    ({HOST.replace("valid", "expired"): 1}, {"DwsHostCertificateExpired": 1}),
    ({CLOCK: -6}, {"DwsClockOff": 2}),
    ({'dws_pair_silence_seconds{server="web-1",other="web-2"}': 30}, {"DwsPairCut": 1}),
    ({FRONT_END: 1}, {"DwsFrontEndDown": 1}),
    ({FRONT_END.replace("dead", "unhealthy"): 1}, {"DwsFrontEndDown": 1}),
    ({FRONT_END.replace("dead", "stopped"): 1}, {}),
    ({'dws_requests_failing{front_end="one",kind="proxy",name="a.test"}': 1}, {"DwsRequestsFailing": 1}),
    ({MEMBER: 1}, {"DwsEtcdMemberDown": 1}),
    ({MEMBER.replace("down", "stuck"): 1}, {"DwsEtcdMemberDown": 1}),
    ({ETCD_SIZE: 81}, {"DwsEtcdNearlyFull": 1}),
    ({FREE_INODES: 9}, {"DwsInodesLow": 1}),
    ({FREE_INODES: 0, INODES: 0}, {}),
    ({FULL_IN: 6 * DAY_S}, {"DwsDiskFullWithinAWeek": 1}),
    ({"dws_refused_upload_bytes{}": 5}, {"DwsUploadsRefused": 1}),
    ({S3_OK.replace("200", "503"): 6}, {"DwsS3Errors": 2}),
    ({S3_OK.replace("200", status): 5 for status in ("404", "500", "501")}, {}),
    ({BACKUP.replace("ok", "failed"): 1}, {"DwsBackupFailed": 1}),
    ({BACKUP.replace("ok", "overdue"): 1}, {"DwsBackupOverdue": 1}),
    ({BACKUP.replace("ok", "failed"): 1, SCHEDULED: 0}, {"DwsManualBackupStale": 1}),
    ({BACKUP.replace("ok", "old"): 1, SCHEDULED: 0}, {"DwsManualBackupStale": 1}),
    ({BACKUP.replace("ok", "none"): 1, BACKUP.replace("ok", "old"): 0, SCHEDULED: 0}, {}),
    ({BACKUP.replace("ok", it): int(it == "pending") for it in ("pending", "failed", "overdue")}, {}),
]


def for_promtool(cases) -> dict[str, Any]:
    """Return a single test with one cluster per case, because promtool is slow to start a test."""
    series = [
        {
            "series": name.replace("{", f'{{job="dws",case="{case}",instance="{gateway}",'),
            "values": f"0+{value}x20" if "_total{" in name else f"{value}+0x20",
        }
        for case, (changed, _) in enumerate(cases)
        for name, value in (HEALTHY | changed).items()
        for gateway in ("one", "two")
    ]
    firing = 'count by (alertname, case) (ALERTS{alertstate="firing"})'
    samples = [
        {"labels": f'{{alertname="{name}",case="{case}"}}', "value": count}
        for case, (_, alerts) in enumerate(cases)
        for name, count in alerts.items()
    ]
    checks = [
        {"expr": firing, "eval_time": "30s", "exp_samples": []},
        {"expr": firing, "eval_time": "20m", "exp_samples": samples},
    ]
    return {"interval": "1m", "input_series": series, "promql_expr_test": checks}


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("promtool"), reason="needs promtool (Debian: prometheus)")
def test_each_persistent_problem_fires_only_its_own_alert(tmp_path: Path) -> None:
    file = tmp_path / "cases.yml"
    file.write_text(json.dumps({"rule_files": [str(RULES)], "tests": [for_promtool(CASES)]}))
    command = ["promtool", "test", "rules", str(file)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_each_rule_is_tested_documented_and_uses_exported_metrics() -> None:
    rules = RULES.read_text("utf-8")
    names = set(re.findall(r"alert: (\w+)", rules))
    assert names == {name for _, alerts in CASES for name in alerts}
    # The manual refers to the rules for their remedies.
    assert rules.count(" summary: ") == rules.count(" description: ") == len(names)
    exported = re.findall(r'"(dws_\w+)"', (ROOT / "dws/web/monitoring/prometheus.py").read_text("utf-8"))
    assert set(re.findall(r"\bdws_\w+", rules)) <= {*exported, "dws_s3_requests_total"}
