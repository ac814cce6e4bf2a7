from collections.abc import Iterator
from contextlib import closing

import pytest

from loadgen.drill.lan import Lan
from loadgen.drill.links import NotPossible


@pytest.fixture
def lan() -> Iterator[Lan]:
    """Move the test into a network of its own, which has no hosts yet. This requires root and iproute2."""
    try:
        network = Lan()
    except NotPossible as error:
        pytest.skip(str(error))
    with closing(network):
        yield network
