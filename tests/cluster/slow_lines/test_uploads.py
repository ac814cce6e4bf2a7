"""Chromium and `dws deploy` upload ten photos over a line of 2 Mbit/s, which fails on the way."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from urllib.request import urlopen

import boto3
import pytest
from botocore.config import Config

import dws
from dws.protocol.limits import GIB
from loadgen.bench.site_files import write_random_files
from tests.cluster.actions import write_tree
from tests.support import chromium
from tests.support.launcher.launch import launch
from tests.support.launcher.resources import adjustable_line
from tests.support.waiting import WITHIN_S, until
from tests.web.console.browser import Console

pytestmark = pytest.mark.slow

LINE_BYTES_S = 250_000
TUNNEL_S = 45
UPLOAD_WITHIN_S = 450

PUT_CHOSEN_FILES = """
const [urls, chooser] = arguments;
const put = (body, number) => fetch(urls[number], {method: "PUT", body}).then(it => it.status, String);
Promise.all([...chooser.files].map(put)).then(statuses => window.statuses = statuses);
"""
#: The next upload cannot connect, as on a phone without reception.
FAIL_NEXT_REQUEST = """
const {open} = XMLHttpRequest.prototype;
XMLHttpRequest.prototype.open = function (method) {
  XMLHttpRequest.prototype.open = open;
  open.call(this, method, "blob:unreachable");
};
"""


@pytest.fixture(scope="module")
def host(tmp_path_factory):
    with launch(tmp_path_factory.mktemp("host")) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def driver(tmp_path_factory):
    with chromium.start(tmp_path_factory.mktemp("profile"), {"browser": "ALL"}) as started:
        yield started


@pytest.fixture
def bucket(host):
    return host.bucket(public=True, quota_bytes=GIB)


@pytest.fixture
def credentials(host, bucket):
    return host.admin.create_access_key(bucket, write=[f"/{bucket}/"], deploy=[f"/{bucket}/"])


@pytest.fixture
def photos(tmp_path, is_release_run):
    return write_random_files(tmp_path / "photos", 10, 2_500_000 if is_release_run else 60_000)


@pytest.fixture
def tunnel(photos, is_release_run):
    """Return a function that waits until a third of the photos has passed, and in a release run pauses."""

    def pass_through(line, earlier_bytes=0):
        third_bytes = sum(photo.stat().st_size for photo in photos) // 3
        until(lambda: line.passed_bytes() > earlier_bytes + third_bytes, "the upload is under way")
        if is_release_run:
            line.cut()
            time.sleep(TUNNEL_S)  # This is the fault, not a wait for an event.
            line.heal()

    return pass_through


def check_served(host, bucket, photos):
    for photo in photos:
        with urlopen(f"{host.gateway}/{bucket}/{photo.name}", timeout=WITHIN_S) as response:
            assert response.read() == photo.read_bytes()


def test_chromium_uploads_photos_by_presigned_links(host, driver, bucket, photos, tunnel):
    host.admin.put({f"/{bucket}/form.html": b"<input type=file multiple>"})
    admin = host.admin.create_access_key("owner", admin=True)
    session = boto3.Session(admin.key.id, admin.secret, region_name="us-east-1")
    with (
        adjustable_line(host.s3, LINE_BYTES_S) as (url, line),
        closing(session.client("s3", endpoint_url=url, config=Config(signature_version="s3v4"))) as s3,
    ):
        rule = {"AllowedOrigins": ["*"], "AllowedMethods": ["PUT"], "AllowedHeaders": ["*"]}
        s3.put_bucket_cors(Bucket=bucket, CORSConfiguration={"CORSRules": [rule]})
        links = [s3.generate_presigned_url("put_object", {"Bucket": bucket, "Key": it.name}) for it in photos]
        driver.get(f"{host.gateway}/{bucket}/form.html")
        chooser = driver.find_element("tag name", "input")
        chooser.send_keys("\n".join(map(str, photos)))
        driver.execute_script(PUT_CHOSEN_FILES, links, chooser)
        tunnel(line)
        statuses = until(lambda: driver.execute_script("return window.statuses"), "the end", UPLOAD_WITHIN_S)
    assert statuses == [200] * len(photos)
    check_served(host, bucket, photos)


def test_chromium_uploads_photos_in_the_console(host, driver, bucket, credentials, photos, tunnel, tmp_path):
    with adjustable_line(host.console, LINE_BYTES_S) as (url, line):
        console = Console(driver, url, tmp_path)
        console.sign_in(credentials)
        console.go("files", path=f"/{bucket}/")
        console.script(FAIL_NEXT_REQUEST)
        earlier_bytes = line.passed_bytes()
        console.drop(*photos)
        tunnel(line, earlier_bytes)
        until(lambda: "Uploaded " in console.text, "the uploads have ended", UPLOAD_WITHIN_S, every_s=0.2)
        assert "Uploaded 10 of 10 files" in console.text
    check_served(host, bucket, photos)


def test_chromium_adds_photos_to_a_deployed_site(host, driver, bucket, credentials, photos, tunnel, tmp_path):
    site = dws.Site(host.admin, f"/{bucket}")
    site.deploy(write_tree(tmp_path / "site", {"index.html": b"home", photos[0].name: b"old"}))
    with adjustable_line(host.console, LINE_BYTES_S) as (url, line):
        console = Console(driver, url, tmp_path)
        console.sign_in(credentials)
        console.go("files", path=f"/{bucket}/")
        console.drop(*photos)
        console.sees("This replaces 1 file")
        console.script(FAIL_NEXT_REQUEST)
        earlier_bytes = line.passed_bytes()
        console.confirm("Upload and publish")
        tunnel(line, earlier_bytes)
        until(lambda: "Release 2 of /" in console.text, "the release is live", UPLOAD_WITHIN_S, every_s=0.2)
    check_served(host, bucket, photos)


def test_deploy_survives_a_pause_and_a_lost_connection(host, bucket, credentials, photos, tunnel):
    with ThreadPoolExecutor(1) as pool, adjustable_line(host.gateway, LINE_BYTES_S) as (url, line):
        site = dws.Site.via_gateway(url, f"/{bucket}", credentials.token)
        deploy = pool.submit(site.deploy, photos[0].parent)
        tunnel(line)
        line.reset()
        assert deploy.result(UPLOAD_WITHIN_S).sent_files == len(photos)
    check_served(host, bucket, photos)
