"""What each credential gets from a site's preview host and from its proxy, in each state of its bucket.

A proxy is a process, so one bucket goes through all states. A cell of site_table.txt is a status, or the body
of a 200 response: "live", "draft" from the preview, or "app" with the credentials that the upstream received.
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
from tests.access.upstream import BACKEND, running_upstream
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
PROXY_REQUESTS = (
    "GET /api/f", "PUT /api/f", "GET /api/members/f", "PUT /api/members/f", "PUT /api/members/hook",
    "GET /api/closed/f", "GET /api/members/../f", "GET /api/x%2Fy/../members/f", "GET /api/members/%E9",
    "GET /api/..;/f",
)  # fmt: skip
PAGE_REQUESTS = ("GET /f", "GET /members/f", "GET /closed/f", "GET /_headers", "GET /_dws-releases/state")
IN_OUTAGE = ("GET /api/f", "GET /api/members/f", "GET /api/members/../f", "GET /api/closed/f")
ONE_OF_EACH = ("GET /f", "GET /api/f")


def deploy(site, directory, text, **options):
    """Deploy a release that has `text` as its pages and as its password."""
    files = dict.fromkeys(("f", "members/f", "closed/f"), text.encode())
    return site.deploy(tree(directory / text, files | {"_headers": RULES.format(text).encode()}), **options)


def requests_for(link, other_link, removed_link):
    """Yield the label, method, target and headers of each request."""
    host, cookie = {"Host": link.hostname}, {"Cookie": link.query}
    ways = {
        "gateway": ("/shop{}", {}, PROXY_REQUESTS),
        "domain": ("{}", {"Host": "shop.test"}, PROXY_REQUESTS),
        "domain, preview's cookie": ("{}", {"Host": "shop.test"} | cookie, ["GET /f"]),
        "preview, link": ("{}?" + link.query, host, ONE_OF_EACH),
        "preview, cookie": ("{}", host | cookie, [*PAGE_REQUESTS, "PUT /new", *PROXY_REQUESTS]),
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
    for name in ("other", "read", "deploy", "write", "token", "admin"):
        values[name] = f"Bearer {user_for(cluster, name, 'shop').token}"
    return {"none": {}} | {name: {"Authorization": value} for name, value in values.items()}


def bucket_states(admin, upstream):
    """Put the bucket into each state, and yield the name that the access table has for that state.

    With an `upstream`, the domain gets a proxy for it.
    """
    yield "public"
    admin.set_bucket("shop", public=False)
    yield "private"
    admin.add_domain("shop.test", to="/shop/", allow_public=True)
    if upstream:
        admin.add_proxy("shop.test/api", [upstream])
    yield "domain"


def is_on_domain(state, label):
    """Return True for the rows that a proxy of `dws proxy add` must answer like a proxy process."""
    return state == "domain" and not label.startswith("gateway")


def outage_rows(url, link, credentials):
    """Return the rows for a host without a balancer. Most requests wait, so all are sent at the same time."""
    domain = {"Host": "shop.test"}
    until(lambda: fetch(f"{url}/f", "GET", None, domain).headers.get("dws-last-known"), "the outage to begin")
    requests = {f"domain: {it}": (it.split()[1], domain) for it in (*PAGE_REQUESTS, *IN_OUTAGE)}
    requests["gateway: GET /f"] = "/shop/f", {}
    requests["preview, link: GET /f"] = f"/f?{link.query}", {"Host": link.hostname}

    def cell(target, headers):
        reply = fetch(url + target, "GET", None, headers)
        return reply.body.decode() if reply.status == 200 else str(reply.status)

    with ThreadPoolExecutor(len(requests) * len(credentials)) as pool:
        cells = {
            label: [pool.submit(cell, target, headers | it) for it in credentials.values()]
            for label, (target, headers) in requests.items()
        }
    return [["outage", label, *(it.result() for it in row)] for label, row in cells.items()]


@pytest.mark.parametrize(
    "flags", [(), ("--group", "a", "--hash-by", "header:host"), None], ids=["plain", "group", "record"]
)
def test_preview_and_proxy_responses_match_the_site_table(tmp_path, flags):
    is_process = flags is not None
    with running_upstream() as upstream, launch(tmp_path / "data", private=CLOSED) as cluster:
        if is_process:
            cluster.add("proxy", upstream, "--at", "/shop/api", *flags, role="proxy").start()
        admin = cluster.admin
        admin.create_bucket("shop", public=True)
        admin.add_domain("*.preview.test", previews=True)
        site, url = dws.Site(admin, "/shop"), cluster.gateway
        deploy(site, tmp_path, "live")
        previews = [deploy(site, tmp_path, it, preview=it).release for it in ("draft", "other", "removed")]
        links = [urlsplit(it.preview_url) for it in previews]
        site.remove_preview("removed")
        credentials = credentials_of(cluster)
        if is_process:
            until(lambda: fetch(f"{url}/shop/api/f").body == BACKEND, "the gateway to find the proxy")

        rows = [["bucket", "request", *credentials]]
        for state in bucket_states(admin, "" if is_process else upstream):
            for label, method, target, headers in requests_for(*links):
                if is_process or is_on_domain(state, label):
                    if state != "domain" and label.startswith("domain"):
                        continue
                    replies = (fetch(url + target, method, None, headers | it) for it in credentials.values())
                    cells = (it.body.decode() if it.status == 200 else str(it.status) for it in replies)
                    rows.append([state, label, *cells])
        cluster.hosts[0].nodes()["balancer"].suspend()
        rows += outage_rows(url, links[0], credentials)
    if is_process:
        assert_table("site_table.txt", rows)
    else:
        lines = Path(__file__).with_name("site_table.txt").read_text("utf-8").splitlines()
        table = (re.split(" {2,}", line) for line in lines[1:])
        expected = [it for it in table if it[0] == "outage" or is_on_domain(*it[:2])]
        # Unlike a proxy process, such a proxy withholds a password that dws has asked for.
        assert rows[1:] == [
            [it.replace("+password", "") for it in row] if row[2] == "401" else row for row in expected
        ]
