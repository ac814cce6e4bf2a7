"""The manual's table of metrics agrees with what the gateways export."""

import re
from pathlib import Path

from dws.web.base.metrics.exposition import request_metrics
from dws.web.base.metrics.request_counts import RequestCounts

ROOT = Path(__file__).resolve().parents[3]


def test_metrics_table_matches_the_exported_metrics() -> None:
    source = (ROOT / "dws/web/monitoring/prometheus.py").read_text("utf-8")
    exported = {it.name for role in ("s3", "console") for it in request_metrics(RequestCounts(), role, "")}
    exported |= set(re.findall(r'"(dws_\w+)"', source))
    rows = re.findall(r"^\| (`dws_.+?) \|", (ROOT / "docs/reference/metrics.md").read_text("utf-8"), re.M)
    documented = {re.sub(r"_(total|info)$", "", it) for row in rows for it in re.findall(r"dws_\w+", row)}
    assert documented == exported
