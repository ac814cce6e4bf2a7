"""Who may have a gateway run `dws doctor` and `dws host ls`. The answers are in report_requests.txt."""

import json
from base64 import b64encode

import pytest

from dws.protocol.urls import LOGS, REPORTS
from tests.access.tables import assert_table
from tests.web.console.api_client import fetch

pytestmark = pytest.mark.slow


def test_only_a_program_with_an_admin_key_gets_a_report(shared_cluster):
    cluster, admin = shared_cluster, shared_cluster.admin_token

    def bearer(name, **rights):
        return {
            "Authorization": f"Bearer {cluster.admin.create_access_key(f'report-{name}', **rights).token}"
        }

    callers = {
        "none": {},
        "wrong key": {"Authorization": "Bearer wrong"},
        "read /": bearer("read", read=["/"]),
        "write /": bearer("write", write=["/"]),
        "revoked admin": bearer("revoked", admin=True),
        "admin as a password": {"Authorization": f"Basic {b64encode(f'x:{admin}'.encode()).decode()}"},
        "admin in a web page": {"Authorization": f"Bearer {admin}", "Origin": cluster.gateway},
        "admin": {"Authorization": f"Bearer {admin}"},
    }
    cluster.admin.revoke_access_key("report-revoked")

    def cell(path, headers):
        reply = fetch(cluster.gateway + path, "GET", None, headers)
        return " ".join([str(reply.status), *(json.loads(reply.body) if reply.status == 200 else ())])

    paths = [it for it in REPORTS if it != LOGS]  # which has a table of its own
    rows = [[name, *(cell(path, headers) for path in paths)] for name, headers in callers.items()]
    assert_table("report_requests.txt", [["caller", *(f"GET {path}" for path in paths)], *rows])
