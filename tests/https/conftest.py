from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.https.gateways import Site, running_site
from tests.pebble import Pebble, running_pebble


@pytest.fixture
def pebble(tmp_path: Path) -> Iterator[Pebble]:
    with running_pebble(tmp_path / "pebble") as running:
        yield running


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with running_site(tmp_path / "site") as running:
        yield running
