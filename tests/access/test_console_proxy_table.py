"""Who can see and change proxies in the console. A star marks an answer that names the upstream."""

import pytest

from tests.access.tables import assert_table
from tests.access.test_alert_table import ACCESS_KEYS
from tests.doctor.alerts.receivers import Webhook
from tests.support.launcher.cluster import new_name
from tests.web.console.api_client import Api

pytestmark = pytest.mark.slow


def request_rows(cluster, address):
    tokens = [cluster.admin.create_access_key(new_name(), **grant).token for grant in ACCESS_KEYS.values()]
    proxy = {"name": f"{new_name()}.test"}
    scope = {"path": f"{proxy['name']}/"}
    requests = {
        "POST proxies": proxy | {"upstreams": [address]}, "GET proxies": {},
        "PATCH proxies": proxy | {"compress": False}, "GET sites": {},
        "POST passwords": scope | {"user": "ann", "password": "one"}, "GET passwords": scope,
        "DELETE passwords": scope | {"user": "ann", "allow_public": "true"}, "DELETE proxies": proxy,
    }  # fmt: skip
    yield ["request", "none", *ACCESS_KEYS]
    for request, parameters in requests.items():
        replies = (Api(cluster.console, it).send(*request.split(), **parameters) for it in ("", *tokens))
        yield [request, *(f"{it.status}{'*' * (address.encode() in it.body)}" for it in replies)]


def test_proxies_in_the_console_follow_their_table(shared_cluster):
    with Webhook() as upstream:
        assert_table("console_proxy_requests.txt", list(request_rows(shared_cluster, upstream.address)))
