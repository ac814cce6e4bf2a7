import pytest

from tests.support.launcher.launch import shared
from tests.support.minio_server import minio_server


@pytest.fixture(scope="module")
def minio(request):
    return shared(request, minio_server)
