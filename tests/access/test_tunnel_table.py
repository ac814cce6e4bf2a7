"""Who can open the tunnel. The statuses are in tunnel_requests.txt, where 101 means that it opens."""

from base64 import b64encode

import pytest

from dws.client.tunnel import PATH, SUBPROTOCOL
from tests.access.tables import assert_table
from tests.support.launcher.launch import NodeCluster, launch
from tests.support.waiting import until
from tests.web.console.api_client import fetch

pytestmark = pytest.mark.slow

HANDSHAKE = {
    "Connection": "Upgrade", "Upgrade": "websocket", "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": b64encode(bytes(16)).decode(), "Sec-WebSocket-Protocol": SUBPROTOCOL,
}  # fmt: skip


def status(gateway, authorization, headers=None):
    credential = {"Authorization": authorization} if authorization else {}
    return str(fetch(gateway + PATH, headers=HANDSHAKE | credential | (headers or {})).status)


def callers_of(cluster):
    create = cluster.admin.create_access_key
    tokens = {
        "expired admin": create("expired", admin=True, valid_s=1).token,
        "revoked admin": create("revoked", admin=True).token,
        "wrong secret": cluster.admin_token + "0",
        "stateless": cluster.command("token", "--write=/", "--write=/_dws/", "--for=1h").stdout.strip(),
        **{it: create(it, **{it: ["/"]}).token for it in ("read", "deploy", "objects", "write")},
        "admin": cluster.admin_token,
    }
    cluster.admin.revoke_access_key("revoked")
    return {
        "anonymous": "",
        **{name: f"Bearer {token}" for name, token in tokens.items()},
        "admin as Basic": "Basic " + b64encode(f"user:{cluster.admin_token}".encode()).decode(),
    }


def test_only_a_program_with_an_admin_key_opens_the_tunnel(tmp_path):
    with (
        launch(tmp_path / "keys") as cluster,
        launch(tmp_path / "keyless", layout=NodeCluster, webservers=1, copies=1) as keyless,
    ):
        gateway, callers = cluster.gateway, callers_of(cluster)
        cluster.admin.add_domain("shop.test", to=f"/{cluster.bucket()}/")
        until(lambda: status(gateway, callers["expired admin"]) != "101", "the key has expired")
        columns = {
            "program": (gateway, {}),
            "own Origin": (gateway, {"Origin": gateway}),
            "other Origin": (gateway, {"Origin": "https://shop.test"}),
            "site's domain": (gateway, {"Host": "shop.test"}),
            "no keys": (keyless.serve("gateway", "gateway"), {}),
        }
        rows = [
            [name, *(status(url, authorization, headers) for url, headers in columns.values())]
            for name, authorization in callers.items()
        ]
    assert_table("tunnel_requests.txt", [["caller", *columns], *rows])
