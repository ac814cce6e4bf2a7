"""Fixtures for tests of the console. Each test module gets one cluster and, if it asks, one Chromium."""

from itertools import count

import pytest

from tests.chromium import start
from tests.console.browser import Console
from tests.launcher.launch import launch

_numbers = count(1)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with launch(tmp_path_factory.mktemp("console") / "data") as running:
        with running.client() as client:
            running.admin = client.create_access_key("admin", admin=True)
            client.create_bucket("rival")
            client.put({"/rival/plans.txt": b"secret plans"})
            client.add_domain("rival.test", to="/rival")
        yield running


@pytest.fixture(scope="module")
def driver(tmp_path_factory):
    chromium = start(tmp_path_factory.mktemp("profile"), {"browser": "ALL"})
    yield chromium
    chromium.quit()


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


@pytest.fixture(params=["admin", "customer"])
def signed_in(request, console, cluster, customer):
    console.sign_in(cluster.admin if request.param == "admin" else customer)
    return console
