"""The request metrics of several workers."""

from dws.web.base.metrics.exposition import render, request_metrics
from dws.web.base.metrics.request_counts import WORKER_BYTES, Labels, RequestCounts
from dws.web.console.application import ROUTES
from dws.web.s3.routing import OPERATIONS

GET, MISSING = Labels("s3", "GetObject", 200), Labels("s3", "GetObject", 404)


def test_metrics_sum_all_workers_and_survive_a_restart():
    table = memoryview(bytearray(3 * WORKER_BYTES))
    RequestCounts(table, 0).add(GET, 0.5, 1, 10)
    for labels in (MISSING, GET, Labels("console", "asset", 200), GET):
        RequestCounts(table, 2).add(labels, 1000.0, 1, 10)

    text = render(request_metrics(RequestCounts(table, 1), "s3", "g")).decode()

    assert "asset" not in text
    assert set(text.replace('gateway="g",', "").splitlines()) >= {
        'dws_s3_requests_total{operation="GetObject",status="200"} 3.0',
        'dws_s3_requests_total{operation="GetObject",status="404"} 1.0',
        'dws_s3_request_duration_seconds_bucket{le="300.0",operation="GetObject"} 1.0',
        'dws_s3_request_duration_seconds_count{operation="GetObject"} 4.0',
        'dws_s3_request_duration_seconds_sum{operation="GetObject"} 3000.5',
        'dws_s3_received_bytes_total{operation="GetObject"} 4.0',
        'dws_s3_sent_bytes_total{operation="GetObject"} 40.0',
    }


def test_table_holds_every_operation_with_fifty_statuses():
    operations = {it.names.split()[0] for it in OPERATIONS.values()}
    operations |= {f"{method} {route}" for route, methods in ROUTES.items() for method in methods}
    counts, kinds = RequestCounts(), [Labels("console", it, 400 + n) for it in operations for n in range(50)]
    for labels in kinds:
        counts.add(labels, 0.0, 0, 0)
    assert [row.labels for row in counts.rows()] == kinds
