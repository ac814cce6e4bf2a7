import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from tests.support.pebble import Pebble, needs_pebble
from tests.web.certificates.boulder_model import BoulderModel
from tests.web.certificates.gateways import Site, running_site

#: One authority is enough for an ordinary run, because test_lets_encrypt.py covers how the model differs.
AUTHORITIES = [
    pytest.param(Pebble, marks=needs_pebble),
    pytest.param(BoulderModel, marks=pytest.mark.release if shutil.which("pebble") else ()),
]


@pytest.fixture(params=AUTHORITIES)
def start_authority(request, tmp_path):
    with ExitStack() as stack:
        yield partial(request.param, tmp_path / "authority", stack)


@pytest.fixture
def authority(start_authority):
    return start_authority()


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with running_site(tmp_path / "site") as running:
        yield running
