import pytest

from tests.support.launcher.launch import launch, shared


@pytest.fixture(scope="module")
def cluster(request):
    """Yield a host like `shared_cluster`. It has two workers, so that tests notice stale caches."""
    options = {"disks": 2, "copies": 2, "private": "/closed/,/site/closed/"}
    cluster = shared(request, lambda directory: launch(directory, "--workers", 2, **options))
    yield cluster
    assert "Traceback" not in cluster.output
