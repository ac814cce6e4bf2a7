"""The recent requests in the console."""

from urllib.parse import quote

import psutil
import pytest

from tests.support.launcher.launch import launch
from tests.support.launcher.nodes import NodeCluster
from tests.support.waiting import until
from tests.web.console.api_client import NASTY, Api, fetch

pytestmark = pytest.mark.slow

#: The log keeps only the names in a query.
MARKUP = "<script>alert(1)</script><b>bold</b><img/src=REDACTED"


def wait_logged(api, text, **filters):
    until(lambda: text.encode() in api.send("GET", "logs", **filters).body, f"{text} is in the log")


def test_requests_of_a_site_a_bucket_and_a_key_are_shown_as_text(console, cluster, client, bucket, customer):
    name, admin = customer.key.name, Api(cluster.console, cluster.admin_key.token)
    client.put({f"{bucket}good.txt": b"good"})
    client.add_domain(f"{name}.test", to=bucket, allow_public=True)
    fetch(f"{cluster.gateway}/rivals-page", headers={"Host": "rival.test"})
    for path in ("good.txt", f"first?{MARKUP}"):
        fetch(f"{cluster.gateway}/{path}", headers={"Host": f"{name}.test"})
    fetch(f"{cluster.s3}{bucket}{quote(NASTY)}")
    Api(cluster.console, f"dwskey:{customer.key.id}:wrong").send("GET", "buckets")
    wait_logged(admin, "/api/buckets", key=name)

    console.sign_in(customer)
    console.go("sites", site=bucket)
    assert console.rows("Recent requests") == [f"GET /first?{MARKUP}\n{name}.test"]
    fetch(f"{cluster.gateway}/second", headers={"Host": f"{name}.test"})
    wait_logged(admin, "/second", site=bucket)
    console.click("Refresh")
    console.sees("/second")
    console.control("all").click()
    console.sees("GET /good.txt")
    assert [it.split()[1][:6] for it in console.rows("Recent requests")] == ["/secon", "/first", "/good."]
    console.go("files", path=bucket)
    console.sees(f"bucket {name}", "<img src=x onerror=alert(1)>")
    console.photograph("requests-bucket")

    console.sign_in(cluster.admin_key)
    console.go("access")
    console.click(f"Requests with {name}")
    console.sees("GET /api/buckets", "secret")
    console.photograph("requests-key")
    console.dismiss("Close")
    console.go("cluster")
    console.sees("/rivals-page", MARKUP)
    console.photograph("requests-cluster")
    agent = psutil.Process(cluster.hosts[0].process.pid)
    agent.suspend()
    try:
        console.click("Refresh")
        console.sees("is missing: it did not answer")
    finally:
        agent.resume()

    console.sign_in(client.create_access_key(f"{name}-reader", read=[bucket]))
    console.go("files", path=bucket)
    assert "good.txt" in console.text and "Recent requests" not in console.text


def test_link_to_a_removed_bucket_is_not_logged_for_the_next_of_its_name(cluster, client, bucket):
    def share(file):
        client.put({bucket + file: b""})
        return api.ok("POST", "links", name=bucket + file, valid_s=600)

    api = Api(cluster.console, cluster.admin_key.token)
    name, old = bucket[1:-1], share("former-customers-file")
    api.ok("DELETE", "buckets", name=name, plan=api.ok("GET", "bucket-removal", name=name)["plan"])
    api.ok("POST", "buckets", name=name)
    withdrawn = share("withdrawn")
    api.ok("DELETE", "links", id=withdrawn["id"])
    assert [fetch(api.url + it["url"]).status for it in (old, withdrawn)] == [403, 403]
    wait_logged(api, f"/share{bucket}withdrawn", bucket=name)
    assert f"/share{bucket}former".encode() not in api.send("GET", "logs", bucket=name).body


@pytest.mark.parametrize("has_keys", [True, False])
def test_separate_console_shows_a_gateways_requests_but_not_its_own_reads(tmp_path, has_keys):
    with launch(tmp_path, layout=NodeCluster, webservers=1, keys=has_keys) as cluster:
        gateway = cluster.serve("gateway", "front")
        api = Api(cluster.serve("console", "desk"), cluster.admin_token if has_keys else "")

        def logs_both_processes():
            # A process that has just started may not be connected to its collector yet.
            fetch(f"{gateway}/missing")
            api.ok("GET", "session")
            paths = {it.get("path") for it in api.ok("GET", "logs", all="true")["entries"]}
            return paths >= {"/missing", "/api/session"}

        api.ok("GET", "logs")
        until(logs_both_processes, "the requests of both processes are shown")
        assert b"/api/logs" not in api.send("GET", "logs", all="true").body
        assert api.send("GET", "logs", site="").status == 400
