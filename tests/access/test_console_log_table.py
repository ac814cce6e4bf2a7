"""Whose requests each key sees in the console's log."""

import pytest

from tests.access.tables import assert_table
from tests.support.launcher.cluster import new_name
from tests.support.waiting import until
from tests.web.console.api_client import Api, fetch

pytestmark = pytest.mark.slow

GRANTS = ("read", "deploy", "objects", "write")


def request_rows(cluster):
    own, other = new_name(), new_name()
    for bucket in (own, other):
        cluster.admin.create_bucket(bucket)
        cluster.admin.add_domain(f"{bucket}.test", to=f"/{bucket}")
    keys = [cluster.admin.create_access_key(new_name(), **{it: [f"/{own}/"]}) for it in GRANTS]
    apis = [Api(cluster.console, it) for it in ("", *(key.token for key in keys), cluster.admin_token)]
    paths = {name: f"/{new_name()}" for name in ("own-site", "own-s3", "other-site", "other-s3")}

    def seen(api, **filters):
        reply = api.send("GET", "logs", **filters)
        return " ".join([str(reply.status), *(it for it in paths if paths[it].encode() in reply.body)])

    for name, bucket in {"own": own, "other": other}.items():
        fetch(cluster.gateway + paths[f"{name}-site"], headers={"Host": f"{bucket}.test"})
        fetch(f"{cluster.s3}/{bucket}{paths[f'{name}-s3']}")
    until(lambda: seen(apis[-1]).split()[1:] == list(paths), "all requests are in the log")
    requests = {
        "no filter": {}, "own site": {"site": f"/{own}/"}, "own bucket": {"bucket": own},
        "other site": {"site": f"/{other}/"}, "other domain": {"site": f"{other}.test"},
        "other bucket": {"bucket": other},
    }  # fmt: skip
    yield ["GET logs", "none", *GRANTS, "admin"]
    for name, filters in requests.items():
        yield [name, *(seen(api, **filters) for api in apis)]


def test_log_in_the_console_follows_its_table(shared_cluster):
    assert_table("console_log_requests.txt", list(request_rows(shared_cluster)))
