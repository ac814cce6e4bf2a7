"""A site's traffic in the console, across restarts of real processes."""

import os
import signal

import pytest

from dws.nodes.webserver import FILE_NAME
from tests.support.launcher.launch import launch
from tests.support.waiting import until
from tests.web.console.api_client import Api, fetch
from tests.web.console.browser import Console

pytestmark = pytest.mark.slow


def open_shop(client):
    client.create_bucket("shop")
    client.put({"/shop/a.bin": bytes(10)})
    client.add_domain("shop.test", to="/shop", allow_public=True)


def visit(cluster):
    until(
        lambda: fetch(f"{cluster.gateway}/a.bin", headers={"Host": "shop.test"}).status == 200, "it is served"
    )


def wait_for_requests(cluster, key, requests):
    """Wait until the list of sites, the days and the intervals all have this number of requests."""
    api = Api(cluster.console, key.token)

    def agree():
        replies = api.send("GET", "site-traffic", site="/shop/"), api.send("GET", "sites")
        if any(reply.status == 503 for reply in replies):
            return False
        traffic, listing = (reply.json for reply in replies)
        lists = traffic["days"], traffic["intervals"], listing["sites"]
        sums = {tuple(sum(row[it] for row in rows) for it in ("requests", "sent_bytes")) for rows in lists}
        return sums == {(requests, 10 * requests)} and not traffic["warnings"]

    until(agree, f"the console shows {requests} requests")


def test_traffic_survives_restarts_but_not_the_removal_of_its_bucket(tmp_path, driver):
    with launch(tmp_path / "data") as cluster, cluster.client() as client:
        open_shop(client)
        admin = client.create_access_key("admin", admin=True)
        customer = client.create_access_key("shop", read=["/shop"])
        visit(cluster)
        wait_for_requests(cluster, customer, 1)
        until((cluster.data("webserver") / FILE_NAME).exists, "the traffic is saved")
        os.kill(cluster.node("webserver")["pid"], signal.SIGKILL)
        wait_for_requests(cluster, customer, 1)
        visit(cluster)
        wait_for_requests(cluster, customer, 2)

        assert cluster.hosts[0].stop() == 0
        cluster.hosts[0].start()
        # A visit before the web servers are back could fail, and its repetition would be counted too.
        wait_for_requests(cluster, customer, 2)
        visit(cluster)
        wait_for_requests(cluster, customer, 3)
        console = Console(driver, cluster.console, tmp_path)
        for key in (admin, customer):
            console.sign_in(key)
            console.go("sites", site="/shop/")
            for choice, length in (("Last 24 hours", "5 minutes"), ("By day", "one day")):
                console.choose("traffic", choice)
                console.sees("3 requests and 30 B", f"Each bar is {length}")
        console.photograph("traffic")
        assert console.errors() == []

        client.remove_domain("shop.test")
        client.remove(["/shop/a.bin"])
        client.remove_bucket("shop")
        open_shop(client)
        wait_for_requests(cluster, admin, 0)
