"""The manual's table of metrics agrees with what the gateways export."""

import re
from fnmatch import fnmatchcase
from pathlib import Path

from dws.web.base.metrics.exposition import request_metrics
from dws.web.base.metrics.request_counts import RequestCounts

ROOT = Path(__file__).resolve().parents[3]


def test_metrics_table_matches_the_exported_metrics() -> None:
    source = (ROOT / "dws/web/sites/monitoring/prometheus.py").read_text("utf-8")
    exported = {it.name for role in ("s3", "console") for it in request_metrics(RequestCounts(), role, "")}
    exported |= set(re.findall(r'"(dws_\w+)"', source))
    rows = re.findall(r"^\| (`dws_.+?) \|", (ROOT / "docs/operations/monitoring.md").read_text("utf-8"), re.M)
    patterns = {re.sub(r"_(total|info)$", "", it) for row in rows for it in re.findall(r"dws_[\w*]+", row)}
    matches = [(name, pattern) for name in exported for pattern in patterns if fnmatchcase(name, pattern)]
    assert {name for name, _ in matches} == exported
    assert {pattern for _, pattern in matches} == patterns
