import pytest

from tests.launcher.launch import shared
from tests.minio_server import minio_server


@pytest.fixture(scope="module")
def minio(request):
    return shared(request, minio_server)
