import pytest

from tests.support.launcher.launch import launch, shared


@pytest.fixture(scope="module")
def cluster(request):
    """Return a host that trusts a local reverse proxy. Each module stops the apps that it starts."""
    return shared(request, lambda directory: launch(directory, "--trust-proxy", "127.0.0.1"))
