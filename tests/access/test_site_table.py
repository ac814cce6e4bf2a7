"""What each credential gets from a site's preview host, app and proxy, in each state of its bucket.

An app is a process, so one bucket goes through all states. A cell of site_table.txt is a status, or the body
of a 200 response: "live", "draft" from the preview, or "app" with the credentials that the app received.
A proxy must give the same responses on its domain, but its upstream receives no credential of dws.
"""

import re
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlsplit

import pytest

import dws
from tests.access.tables import assert_table
from tests.access.test_access_table import user_for
from tests.access.upstream import BACKEND, running_upstream, serve_app
from tests.support.launcher.launch import launch
from tests.support.waiting import until
from tests.web.console.api_client import fetch, tree

pytestmark = pytest.mark.slow

#: The balancer's `private` setting.
CLOSED = "/shop/closed/,/shop/api/closed/"
RULES = """
/members/*
  Basic-Auth: ann:{0}
/api/members/*
  Basic-Auth: ann:{0}
/api/members/hook
  ! Basic-Auth
"""
API_REQUESTS = (
    "GET /api/f", "PUT /api/f", "GET /api/members/f", "PUT /api/members/f", "PUT /api/members/hook",
    "GET /api/closed/f", "GET /api/members/../f", "GET /api/x%2Fy/../members/f", "GET /api/members/%E9",
    "GET /api/..;/f",
)  # fmt: skip
PAGE_REQUESTS = ("GET /f", "GET /members/f", "GET /closed/f", "GET /_headers", "GET /_dws-releases/state")
IN_OUTAGE = ("GET /api/f", "GET /api/members/f", "GET /api/members/../f", "GET /api/closed/f")
KEYS = ("other", "read", "deploy", "write", "token", "admin")
ONE_OF_EACH = ("GET /f", "GET /api/f")


def deploy(site, directory, text, **options):
    """Deploy a release that has `text` as its pages and as its password."""
    files = dict.fromkeys(("f", "members/f", "closed/f"), text.encode())
    return site.deploy(tree(directory / text, files | {"_headers": RULES.format(text).encode()}), **options)


def requests_for(link, other_link, removed_link):
    """Yield the label, method, target and headers of each request."""
    host, cookie = {"Host": link.hostname}, {"Cookie": link.query}
    ways = {
        "gateway": ("/shop{}", {}, API_REQUESTS),
        "domain": ("{}", {"Host": "shop.test"}, API_REQUESTS),
        "domain, preview's cookie": ("{}", {"Host": "shop.test"} | cookie, ["GET /f"]),
        "preview, link": ("{}?" + link.query, host, ONE_OF_EACH),
        "preview, cookie": ("{}", host | cookie, [*PAGE_REQUESTS, "PUT /new", *API_REQUESTS]),
        "preview, no secret": ("{}", host, [*ONE_OF_EACH, "PUT /new", "PUT /api/f", "GET /_dws/why/shop/f"]),
        "preview, other secret": ("{}?" + other_link.query, host | {"Cookie": other_link.query}, ONE_OF_EACH),
        "removed preview, link": ("{}?" + removed_link.query, {"Host": removed_link.hostname}, ONE_OF_EACH),
    }
    for way, (target, headers, requests) in ways.items():
        for method, path in map(str.split, requests):
            yield f"{way}: {method} {path}", method, target.format(path), headers


def credentials_of(cluster):
    """Return the request headers for each column."""
    values = {
        f"{it} password": f"Basic {b64encode(f'ann:{it}'.encode()).decode()}" for it in ("live", "draft")
    }
    values["app's token"] = "Bearer not-from-dws"
    for name in KEYS:
        values[name] = f"Bearer {user_for(cluster, name, 'shop').token}"
    return {"none": {}} | {name: {"Authorization": value} for name, value in values.items()}


def bucket_states(admin):
    """Put the bucket into each state, and yield the name that the access table has for that state."""
    yield "public"
    admin.set_bucket("shop", public=False)
    yield "private"
    admin.add_domain("shop.test", to="/shop/", allow_public=True)
    yield "domain"


def response_cell(url, method, headers):
    reply = fetch(url, method, None, headers)
    return reply.body.decode() if reply.status == 200 else str(reply.status)


def outage_rows(url, link, credentials):
    """Return the rows for a host without a balancer. Most requests wait, so all are sent at the same time."""
    domain = {"Host": "shop.test"}
    until(lambda: fetch(f"{url}/f", "GET", None, domain).headers.get("dws-last-known"), "the outage to begin")
    requests = {f"domain: {it}": (it.split()[1], domain) for it in (*PAGE_REQUESTS, *IN_OUTAGE)}
    requests["gateway: GET /f"] = "/shop/f", {}
    requests["preview, link: GET /f"] = f"/f?{link.query}", {"Host": link.hostname}

    with ThreadPoolExecutor(len(requests) * len(credentials)) as pool:
        cells = {
            label: [
                pool.submit(response_cell, url + target, "GET", headers | it) for it in credentials.values()
            ]
            for label, (target, headers) in requests.items()
        }
    return [["outage", label, *(it.result() for it in row)] for label, row in cells.items()]


def deploy_shop(admin, directory):
    """Create the bucket with a live release, and return the links of three previews. The last is removed."""
    admin.create_bucket("shop", public=True)
    admin.add_domain("*.preview.test", previews=True)
    site = dws.Site(admin, "/shop")
    deploy(site, directory, "live")
    previews = [deploy(site, directory, it, preview=it).release for it in ("draft", "other", "removed")]
    site.remove_preview("removed")
    return [urlsplit(it.preview_url) for it in previews]


def state_rows(url, state, links, credentials, *, without=()):
    """Yield the rows of one state, except those whose label starts with a word in `without`."""
    for label, method, target, headers in requests_for(*links):
        if not label.startswith(without):
            cells = (response_cell(url + target, method, headers | it) for it in credentials.values())
            yield [state, label, *cells]


def expected_proxy_rows():
    """Yield the table's rows for a domain. A proxy gets the same as an app."""
    lines = Path(__file__).with_name("site_table.txt").read_text("utf-8").splitlines()
    for row in (re.split(" {2,}", line) for line in lines[1:]):
        if row[0] == "outage" or (row[0] == "domain" and not row[1].startswith("gateway")):
            yield row


@pytest.mark.parametrize("flags", [(), ("--group", "a", "--hash-by", "header:host")], ids=["plain", "group"])
def test_preview_and_app_responses_match_the_site_table(tmp_path, flags):
    with launch(tmp_path / "data", private=CLOSED) as cluster:
        serve_app(cluster, "app", "/shop/api", *flags)
        url, links = cluster.gateway, deploy_shop(cluster.admin, tmp_path)
        credentials = credentials_of(cluster)
        until(lambda: fetch(f"{url}/shop/api/f").body == BACKEND, "the gateway to find the app")

        rows = [["bucket", "request", *credentials]]
        for state in bucket_states(cluster.admin):
            rows += state_rows(url, state, links, credentials, without=() if state == "domain" else "domain")
        cluster.hosts[0].nodes()["balancer"].suspend()
        rows += outage_rows(url, links[0], credentials)
    assert_table("site_table.txt", rows)


@pytest.mark.parametrize(
    ("group", "options"), [("", {}), ("a=", {"hash_by": "header:host"})], ids=["plain", "group"]
)
def test_preview_and_proxy_responses_match_the_site_table(tmp_path, group, options):
    with running_upstream() as upstream, launch(tmp_path / "data", private=CLOSED) as cluster:
        url, links = cluster.gateway, deploy_shop(cluster.admin, tmp_path)
        credentials = credentials_of(cluster)
        *_, state = bucket_states(cluster.admin)
        cluster.admin.add_proxy("shop.test/api", [group + upstream], **options)

        rows = list(state_rows(url, state, links, credentials, without="gateway"))
        cluster.hosts[0].nodes()["balancer"].suspend()
        rows += outage_rows(url, links[0], credentials)
    assert rows == list(expected_proxy_rows())
