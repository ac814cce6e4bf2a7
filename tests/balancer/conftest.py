import pytest

from tests.balancer.desk import Desk


@pytest.fixture
def desk() -> Desk:
    """Return a balancer with three live servers and no pages."""
    return Desk("web-1", "web-2", "web-3")
