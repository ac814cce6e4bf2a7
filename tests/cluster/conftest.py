from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import count
from pathlib import Path

import pytest

from dws.apps.cluster import _clients
from tests.cluster.actions import RELAXED, remove_all
from tests.support.launcher.launch import NodeCluster, launch, shared


def close_shared_clients() -> None:
    """Close the clients of the fsspec file system, which otherwise live as long as the process."""
    while _clients:
        _clients.popitem()[1].close()


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Callable[..., NodeCluster]]:
    """Return a function that starts separate nodes for this test: `cluster(webservers=3, garbage_s=1)`."""
    with ExitStack() as stack:
        numbers = count()

        def make(webservers: int = 2, **options) -> NodeCluster:
            directory = tmp_path / f"cluster-{next(numbers)}"
            return stack.enter_context(
                launch(directory, layout=NodeCluster, webservers=webservers, **options)
            )

        yield make


@pytest.fixture(scope="module")
def shared_nodes(request: pytest.FixtureRequest) -> NodeCluster:
    """Return separate nodes without keys, which are emptied for each module. Tests must create no buckets."""
    nodes = shared(request, lambda directory: launch(directory, layout=NodeCluster, garbage_s=0.5, **RELAXED))
    remove_all(nodes.admin)
    return nodes
