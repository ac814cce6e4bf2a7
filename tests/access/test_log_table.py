"""Which entries of `dws logs` each caller gets. The answers are in log_entries.txt."""

import json
from base64 import b64encode

import pytest

from dws.logs.query import Folder
from tests.access.tables import assert_table
from tests.logs.samples import log_path
from tests.support.waiting import until
from tests.web.console.api_client import fetch

pytestmark = pytest.mark.slow


def test_caller_sees_only_the_requests_for_what_they_manage(shared_cluster):
    cluster, admin = shared_cluster, shared_cluster.admin_token
    own, other = (cluster.bucket() for _ in range(2))
    for bucket in (own, other):
        cluster.admin.add_domain(f"{bucket}.example", to=f"/{bucket}/")

    def bearer(name, **rights):
        return {"Authorization": f"Bearer {cluster.admin.create_access_key(f'log-{name}', **rights).token}"}

    folder = [f"/{own}/"]
    callers = {
        "none": {},
        "wrong key": {"Authorization": "Bearer wrong"},
        "read /": bearer("read", read=["/"]),
        "objects": bearer("objects", objects=folder),
        "write, no list": bearer("unlisted", write=folder, no_list=True),
        "deploy": bearer("deploy", deploy=folder),
        "write": bearer("write", write=folder),
        "write a subfolder": bearer("subfolder", write=[f"/{own}/part/"]),
        "revoked admin": bearer("revoked", admin=True),
        "admin as a password": {"Authorization": f"Basic {b64encode(f'x:{admin}'.encode()).decode()}"},
        "admin in a web page": {"Authorization": f"Bearer {admin}", "Origin": cluster.gateway},
        "admin": {"Authorization": f"Bearer {admin}"},
    }
    cluster.admin.revoke_access_key("log-revoked")
    requests = {
        "own-site": (cluster.gateway, {"Host": f"{own}.example"}),
        "own-bucket": (f"{cluster.s3}/{own}", {}),
        "other-site": (cluster.gateway, {"Host": f"{other}.example"}),
        "other-bucket": (f"{cluster.s3}/{other}", {}),
        "no-site": (cluster.gateway, {}),
    }
    for name, (url, headers) in requests.items():
        assert fetch(f"{url}/{name}", "GET", None, headers).status >= 400

    def cells(headers):
        # The gateway must ignore the rights that a caller claims.
        reply = fetch(cluster.gateway + log_path(folders=(Folder("/", 0, True),)), "GET", None, headers)
        entries = json.loads(reply.body)["report"]["entries"] if reply.status == 200 else []
        shown = {it.get("path", "").rpartition("/")[2] for it in entries}
        return [str(reply.status), *("yes" if name in shown else "-" for name in requests)]

    until(lambda: "-" not in cells(callers["admin"]), "the log has all requests")
    rows = [[name, *cells(headers)] for name, headers in callers.items()]
    assert_table("log_entries.txt", [["caller", "status", *requests], *rows])


def test_customer_does_not_learn_the_name_of_another_customers_key(shared_cluster):
    cluster, own = shared_cluster, shared_cluster.bucket()
    keys = {
        "owner": cluster.admin.create_access_key("names-owner", write=[f"/{own}/"]),
        "app": cluster.admin.create_access_key("names-app", read=[f"/{own}/part/"]),
        "rival": cluster.admin.create_access_key("names-rival", write=[f"/{cluster.bucket()}/"]),
        "admin": cluster.admin.create_access_key("names-admin", admin=True),
    }

    def send(sender, method, path, body=None):
        return fetch(cluster.gateway + path, method, body, {"Authorization": f"Bearer {keys[sender].token}"})

    def senders(reader):
        entries = json.loads(send(reader, "GET", log_path(bucket=own)).body)["report"]["entries"]
        return {it["path"].rpartition("/")[2]: it["key"] for it in entries}

    for name in ("app", "rival"):
        assert send(name, "PUT", f"/{own}/{name}", b"a").status == 403
    until(lambda: senders("admin") == {"app": "names-app", "rival": "names-rival"}, "the log has both")
    assert senders("owner") == {"app": "names-app", "rival": ""}
    filtered = [send("owner", "GET", log_path(key=f"names-{it}")).status for it in ("app", "rival", "none")]
    assert filtered == [200, 403, 403]
