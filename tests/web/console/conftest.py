"""Fixtures for tests of the console."""

from itertools import count

import pytest

from tests.support.chromium import start
from tests.support.launcher.launch import launch, shared
from tests.web.console.browser import Console
from tests.web.sites.protocols import HTTP1, flags_for

_numbers = count(1)


@pytest.fixture(scope="module")
def cluster(request, tmp_path_factory, uses_tunnel):
    """Return a host for one module, because an administrator's pages list what all earlier tests left.

    For tests that are marked `also_over_https`, there is a second cluster with TLS and two hosts.
    """
    directory, protocol = tmp_path_factory.mktemp("console"), getattr(request, "param", None) or HTTP1
    options = {"uses_tunnel": uses_tunnel} if protocol == HTTP1 else {"hosts": 2}
    with launch(directory, *flags_for(protocol, directory), **options) as running:
        running.admin_key = running.admin.create_access_key("admin", admin=True)
        running.admin.create_bucket("rival")
        running.admin.put({"/rival/plans.txt": b"secret plans"})
        running.admin.add_domain("rival.test", to="/rival", allow_public=True)
        yield running


@pytest.fixture(scope="module")
def driver(request):
    flags = ["--ignore-certificate-errors"]  # The tests' certificates are self-signed.
    return shared(request, lambda profile: start(profile, {"browser": "ALL"}, flags))


@pytest.fixture
def client(cluster):
    with cluster.client() as connected:
        yield connected


@pytest.fixture
def bucket(client):
    return f"/{client.create_bucket(f'shop-{next(_numbers)}').name}/"


@pytest.fixture
def customer(client, bucket):
    return client.create_access_key(bucket[1:-1], write=[bucket], deploy=[bucket])


@pytest.fixture
def console(driver, cluster, tmp_path):
    page = Console(driver, cluster.console, tmp_path)
    page.window(1280)
    page.devtools("Browser.setDownloadBehavior", behavior="allow", downloadPath=str(page.downloads))
    yield page
    assert page.errors() == []
    assert not page.script("return document.querySelector('main script, main b:not(.legend b), img[src=x]')")


@pytest.fixture(params=[pytest.param("admin", marks=pytest.mark.release), "customer"])
def signed_in(request, console, cluster, customer):
    """Return the console of each role. Mark a test `in_both_roles` if its expectations depend on the role."""
    console.sign_in(cluster.admin_key if request.param == "admin" else customer)
    return console
