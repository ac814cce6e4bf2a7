"""Real clients get the same answers over HTTP/2 as over HTTP/1.1, and can use all streams of a connection."""

import json
import re
import subprocess
from contextlib import ExitStack, closing
from hashlib import sha256
from random import Random

import pytest
from botocore.credentials import Credentials

import dws
from dws.protocol.limits import MIB
from dws.web.base.content.bodies import PAGE_MAX
from tests.support import chromium
from tests.support.launcher.launch import launch
from tests.support.waiting import WITHIN_S
from tests.web.console.api_client import Api
from tests.web.s3.sender import Sender
from tests.web.sites.client import ask
from tests.web.sites.protocols import HTTP2, connect, flags_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

SCRIPT = "assets/index-B0nP39Vb.js"
FILES = {
    "index.html": f"<script src={SCRIPT}></script>".encode(),
    SCRIPT: b"document.title = 'loaded';" * 100,
    "404.html": b"not here",
    "a ü.txt": b"",
    "video.mp4": Random(1).randbytes(2 * MIB + 1),
    "_redirects": b"/old /video.mp4 302",
    "_headers": b"/*\n  X-Own: Mixed Case\n/staff/*\n  Basic-Auth: a:b",
}
#: The expected status, the method, the path within the site, and the request's headers.
REQUESTS = [
    (200, "GET", "", {}),
    (200, "GET", SCRIPT, {"accept-encoding": "gzip"}),
    (200, "GET", "a%20%C3%BC.txt?a=%2F", {}),
    (200, "GET", "video.mp4", {}),
    (200, "HEAD", "video.mp4", {}),
    (206, "GET", "video.mp4", {"range": "bytes=1000000-1100000"}),
    (302, "GET", "old", {}),
    (304, "GET", SCRIPT, {"if-none-match": "*"}),
    (401, "GET", "staff/", {}),
    (404, "GET", "missing", {}),
    (412, "GET", SCRIPT, {"if-match": '"other"'}),
    (416, "GET", "video.mp4", {"range": "bytes=9000000-"}),
]
FETCH = """
    const [method, path, headers] = arguments;
    const answer = await fetch(path, {method, headers, cache: "no-store", credentials: "omit"});
    const digest = await crypto.subtle.digest("SHA-256", await answer.arrayBuffer());
    return [answer.status, [...answer.headers].filter(it => it[0] != "date"), [...new Uint8Array(digest)]];
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    home, build = tmp_path_factory.mktemp("http2"), tmp_path_factory.mktemp("build")
    (build / "assets").mkdir()
    for name, content in FILES.items():
        (build / name).write_bytes(content)
    with launch(home / "data", *flags_for(HTTP2, home)) as running:
        dws.Site(running.admin, "/site").deploy(build)
        running.admin.put({"/photos/a.jpg": bytes(PAGE_MAX + 1)})
        yield running


@pytest.fixture(scope="module")
def access(cluster):
    return cluster.admin.create_access_key("photographer", read=["/photos/"], write=["/photos/"])


def run(*command):
    return subprocess.run(command, capture_output=True, check=True, timeout=WITHIN_S)


def summary(status, fields, body):
    return int(status), sorted(it for it in fields if it[0] != "date"), sha256(body).hexdigest()


def curl(version, method, url, *flags):
    flags += ("--head" if method == "HEAD" else "--include", f"--http{version}")
    head, _, body = run("curl", "-sk", "--compressed", "--noproxy", "*", *flags, url).stdout.partition(
        b"\r\n\r\n"
    )
    first, *lines = head.decode().split("\r\n")
    assert first.startswith(f"HTTP/{version} ")
    return summary(first.split()[1], [tuple(line.split(": ", 1)) for line in lines], body)


def nghttp(method, url, *flags):
    command = ["nghttp", "--no-verify-peer", f"-H:method: {method}", *flags, url]
    trace = run(*command, "--null-out", "--verbose").stdout.decode()
    (_, status), *fields = re.findall(r"recv \(stream_id=[^)]+\) (\S+): (.*)", trace)
    return summary(status, fields, run(*command).stdout)


def test_curl_and_nghttp_get_the_same_responses_over_http2_and_http1(cluster):
    for status, method, path, headers in REQUESTS:
        flags = [f"-H{name}: {value}" for name, value in ({"accept-encoding": "identity"} | headers).items()]
        request = (method, f"{cluster.gateway}/site/{path}", *flags)
        expected = curl("1.1", *request)
        assert expected[0] == status, request
        assert curl("2", *request) == nghttp(*request) == expected, request


def test_chromium_gets_the_same_responses_over_http2_and_http1(cluster, tmp_path_factory):
    answers = {}
    for flags in ([], ["--disable-http2"]):
        with chromium.start(
            tmp_path_factory.mktemp("profile"), flags=["--ignore-certificate-errors", *flags]
        ) as browser:
            browser.get(f"{cluster.gateway}/site/")
            assert browser.title == "loaded"
            protocol = browser.execute_script(
                "return performance.getEntriesByType('navigation')[0].nextHopProtocol"
            )
            answers[protocol] = [browser.execute_script(FETCH, *request) for _, *request in REQUESTS]
    assert answers["h2"] == answers["http/1.1"]
    assert [it[0] for it in answers["h2"]] == [200 if it[0] == 302 else it[0] for it in REQUESTS]


def test_each_request_of_a_connection_is_authorized_by_its_own_host(cluster):
    for name in ("aaa", "bbb"):
        cluster.admin.create_bucket(name)
        cluster.admin.add_domain(f"{name}.test", to=f"/{name}")
    cluster.admin.put({"/aaa/x": b"A", "/bbb/x": b"B", "/bbb/_headers": b"/*\n  Basic-Auth: a:b"})
    requests = [
        ("/x", {"host": "aaa.test"}, b"A"),
        ("/x", {"host": "bbb.test", "authorization": "Basic YTpi"}, b"B"),
        ("/x", {"host": "bbb.test"}, 401),
        ("/bbb/x", {"host": "aaa.test"}, 404),
        ("/aaa/x", {}, 401),
    ]
    with closing(connect(cluster.gateway)) as connection:
        for _ in ("resolved", "cached"):
            for path, headers, _ in requests:
                connection.request("GET", path, headers=headers)
            for *request, expected in requests:
                response = connection.getresponse()
                assert (response.read() if response.status == 200 else response.status) == expected, request


def test_galleries_of_a_hundred_large_images_load_whole(cluster):
    with ExitStack() as stack:
        visitors = [stack.enter_context(closing(connect(cluster.gateway))) for _ in range(6)]
        for visitor in visitors * 100:
            visitor.request("GET", "/photos/a.jpg")
        for visitor in visitors * 100:
            response = visitor.getresponse()
            assert (response.status, len(response.read())) == (200, PAGE_MAX + 1)


def statuses_at_once(*arguments):
    """Send 100 requests on one connection, and return their statuses."""
    report = json.loads(run("nghttp", "--no-verify-peer", "--null-out", "--har=-", *arguments).stdout)
    return [entry["response"]["status"] for entry in report["log"]["entries"]]


def test_hundred_share_links_load_on_one_connection(cluster, access):
    link = Api(cluster.console, access.token).ok("POST", "links", name="/photos/a.jpg", valid_s=600)["url"]
    assert statuses_at_once("--multiply=100", cluster.console + link) == [200] * 100


@pytest.mark.parametrize("node", ["gateway", "s3", "console"])
def test_hundredth_download_of_a_connection_completes_while_the_others_are_not_read(cluster, access, node):
    url, path = getattr(cluster, node), "/photos/film.mp4"
    cluster.admin.put({path: FILES["video.mp4"]})
    if node == "s3":
        signer = Sender(url.removeprefix("https://"), Credentials(access.key.id, access.secret))
        path = signer.presign(f"GET {path}").split()[1]
    elif node == "console":
        path = Api(url, access.token).ok("POST", "links", name=path, valid_s=600)["url"]
    with closing(connect(url)) as connection:
        for _ in range(100):
            connection.request("GET", path)
        responses = [connection.getresponse() for _ in range(100)]
        assert [it.status for it in responses] == [200] * 100
        assert responses[-1].read() == responses[0].read() == FILES["video.mp4"]


@pytest.mark.parametrize(("node", "status"), [("gateway", 201), ("s3", 200)])
def test_hundred_uploads_succeed_on_one_connection(cluster, access, tmp_path, node, status):
    (photo := tmp_path / "photo").write_bytes(content := FILES["video.mp4"][: MIB + 1])
    url, paths = getattr(cluster, node), [f"/photos/{node}-{number}" for number in range(100)]
    signer = Sender(url.removeprefix("https://"), Credentials(access.key.id, access.secret))
    urls = [url + (signer.presign(f"PUT {it}").split()[1] if node == "s3" else it) for it in paths]
    flags = [] if node == "s3" else [f"-Hauthorization: Bearer {access.token}"]
    assert statuses_at_once("-H:method: PUT", *flags, f"--data={photo}", *urls) == [status] * 100
    assert ask(cluster.gateway + paths[-1]).body == content
