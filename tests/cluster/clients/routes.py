"""The two ways in which a child program reaches a shared cluster."""

from typing import NamedTuple

import pytest


class Route(NamedTuple):
    address: str
    token: str = ""


def route_to(request: pytest.FixtureRequest) -> Route:
    """Return the route that a fixture's parameter names, to a cluster with two pages below /route/."""
    is_direct = request.param == "direct"
    cluster = request.getfixturevalue("shared_nodes" if is_direct else "shared_cluster")
    cluster.admin.put({"/route/g": b"good", "/route/large": bytes(range(256)) * (3 << 12)})
    return Route(cluster.endpoint) if is_direct else Route(cluster.gateway, cluster.admin_token)
