from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.host.real_hosts import RealHosts


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[RealHosts]:
    with closing(RealHosts(tmp_path)) as running:
        yield running
