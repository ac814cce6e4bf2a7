"""Proxies in the console's API, and in Chromium."""

import pytest

from dws.auth.keys import ClusterKeys
from dws.auth.sealing import unseal
from dws.tenancy.records import page_of
from tests.doctor.alerts.receivers import Webhook
from tests.support.launcher.cluster import new_name
from tests.web.console.api_client import Api
from tests.web.console.browser import until

pytestmark = pytest.mark.slow


def test_api_adds_changes_and_removes_a_proxy_on_the_domain_of_a_site(shared_cluster):
    client, bucket = shared_cluster.admin, new_name()
    api = Api(shared_cluster.console, client.create_access_key(bucket, admin=True).token)
    name = f"{client.add_domain(f'{bucket}.test', to=f'/{bucket}').host}/api"

    def listed():
        return [it for it in api.ok("GET", "proxies")["proxies"] if it["name"] == name]

    with Webhook() as upstream:
        assert api.send("POST", "proxies", name=name, upstreams=["server.js"]).status == 400
        options = {"request_headers": {"X-Token": "hunter2"}, "error_page": "später"}
        added = api.ok("POST", "proxies", name=name, upstreams=[upstream.address], **options)
        assert [it["state"] for it in added["upstreams"]] == ["up"]
        api.ok("PATCH", "proxies", name=name, strip_prefix=True)
        [proxy] = listed()
        assert (proxy["site"], proxy["password_path"]) == (f"/{bucket}/", f"/{bucket}/api/")
        assert proxy["strip_prefix"] and proxy["url"].endswith("/api/") and "hunter2" not in str(proxy)
        [stored] = (it.proxy for it in client.proxies() if it.name == name)
        assert client.get(page_of(stored)) == "später".encode()
        assert api.ok("GET", "site", site=f"/{bucket}/")["domains"][0]["proxies"] == [name]
        assert not api.ok("PATCH", "proxies", name=name, error_page="")["has_error_page"]
        api.ok("DELETE", "proxies", name=name)
    assert listed() == [] and api.send("DELETE", "proxies", name=name).status == 404


@pytest.mark.release
def test_admin_adds_changes_protects_and_removes_a_proxy(console, cluster, client):
    with Webhook() as upstream:
        console.sign_in(cluster.admin_key)
        console.go("proxies")
        console.click("Add proxy")
        console.type("name", "git.test")
        console.type("upstreams", upstream.address)
        console.confirm("Add")
        console.sees("Added the proxy git.test", " is up", "only connects")
        assert console.command() == ["dws", "proxy", "add", "git.test", upstream.address]

        console.click("Change the settings")
        console.type("request_headers", "X-Token: hunter2\n-Cookie")
        console.type("response_headers", "X-Note: <b>bold</b>")
        console.confirm("Save")
        console.sees("Changed the proxy", "x-token: (hidden)", "-cookie", "x-note: <b>bold</b>")
        assert console.command()[:3] == ["dws", "proxy", "set"] and "hunter2" not in console.text

        console.click("Change the settings")
        console.type("request_headers", "x-token: (hidden)")
        console.confirm("Save")
        console.sees("--forget-header cookie")
        stored = client.proxies()[0].proxy
        assert stored.request_headers == {"x-token": "(hidden)"}
        assert unseal(stored.sealed_headers["x-token"], ClusterKeys.load(cluster.keys).identity) == "hunter2"

        console.click("Set password")
        console.type("user", "ann")
        console.type("password", "one")
        console.confirm("Set password")
        console.sees("Set the password of ann for git.test/")
        console.settled()
        console.photograph("proxy")

        console.click("Remove proxy")
        console.confirm("Remove")
        console.sees("Removed the proxy git.test", "There are no proxies yet")


def test_forms_keep_the_groups_and_the_base_path_of_upstreams(console, cluster, client):
    with Webhook() as upstream:
        east, west = f"east=http://{upstream.address}/v1", "west=http://localhost:9/v1"
        client.add_proxy("groups.test", [east, west], hash_by="cookie:account")
        console.sign_in(cluster.admin_key)
        console.go("proxies", name="groups.test")
        console.sees(east, west, "cookie:account")
        console.click("Change the settings")
        console.type("hash_by", "header:x-account")
        console.confirm("Save")
        console.sees("Changed the proxy")
        assert console.command()[-2:] == ["--hash-by", "header:x-account"]

        [host] = {it.upstream.host_name for each in client.proxies() for it in each.upstreams}
        console.click(f"Remove {west} on {host}")
        console.confirm("Replace")
        until(lambda: not console.all("dialog"), "the dialog is closed")
        console.click(f"Replace {east} on {host}")
        assert console.control("upstreams").get_property("value") == east
        console.confirm("Replace")
        until(lambda: not console.all("dialog"), "the dialog is closed")
    proxy = client.remove_proxy("groups.test")
    assert (proxy.base_path, proxy.hash_by) == ("/v1", "header:x-account")
    assert [it.group for it in proxy.upstreams] == ["east"]
