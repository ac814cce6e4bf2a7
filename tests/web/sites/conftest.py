import pytest

from tests.support.launcher.launch import SupervisedCluster, launch, shared
from tests.support.launcher.supervised import SITE


@pytest.fixture(scope="module")
def cluster(request):
    """Return a cluster with the example site, no keys, and a gateway that redirects to three web servers."""
    flags = ("--site", SITE, "--listings")
    return shared(request, lambda it: launch(it / "data", *flags, layout=SupervisedCluster, webservers=3))
