"""Web applications that keep their files in dws, as Chromium sees them."""

from contextlib import closing
from pathlib import Path

import pytest
from botocore.config import Config

from dws.protocol.limits import MIB
from tests.support.launcher.launch import Cluster
from tests.support.waiting import WITHIN_S
from tests.web.s3.daily_work import PROGRAMS, User, python_with
from tests.web.s3.sender import named_sender

pytestmark = pytest.mark.slow

PHOTO = '<svg xmlns="http://www.w3.org/2000/svg" width="40" height="30"/>'
RED = "rgb(255, 0, 0)"
#: Uploads a file by a presigned URL or form. It reports the status and the ETag or error, or the exception.
UPLOAD = """
const [url, fields, size, done] = arguments;
const file = new File(["a".repeat(size)], "ä b.txt", {type: "text/plain"});
const form = new FormData();
Object.entries({...fields, file}).forEach(([name, value]) => form.append(name, value));
fetch(url, fields ? {method: "POST", body: form} : {method: "PUT", body: file})
    .then(async response => done([response.status, response.headers.get("etag") ?? await response.text()]))
    .catch(error => done([0, error.name]));
"""


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory):
    from tests.support import chromium  # selenium is not installed where the fast tests are collected

    with chromium.start(tmp_path_factory.mktemp("profile")) as browser:
        browser.set_script_timeout(WITHIN_S)
        yield browser


@pytest.mark.parametrize("signature_version", [None, "s3v4"])
def test_browser_uploads_cross_origin_with_presigned_urls_and_forms(
    cluster: Cluster, browser, signature_version
) -> None:
    import boto3

    bucket, page = cluster.bucket(), f"/{cluster.bucket(public=True, is_site=True)}/index.html"
    cluster.admin.put({page: b"<h1>Upload</h1>"})
    browser.get(cluster.gateway + page)
    origin = browser.execute_script("return location.origin")
    access_key, secret, *_ = named_sender(cluster, write=[bucket]).credentials.get_frozen_credentials()

    def connect(host: str, style: str):
        config = Config(proxies={}, signature_version=signature_version, s3={"addressing_style": style})
        url = cluster.s3.replace("127.0.0.1", host)
        return closing(
            boto3.client("s3", "us-east-1", None, True, None, url, access_key, secret, config=config)
        )

    def allow(origin: str) -> None:
        rule = {"AllowedOrigins": [origin], "AllowedMethods": ["PUT", "POST"], "AllowedHeaders": ["*"]}
        s3.put_bucket_cors(
            Bucket=bucket, CORSConfiguration={"CORSRules": [rule | {"ExposeHeaders": ["ETag"]}]}
        )

    def put(key: str, size: int) -> list:
        url = signer.generate_presigned_url(
            "put_object", {"Bucket": bucket, "Key": key, "ContentType": "text/plain"}
        )
        return browser.execute_async_script(UPLOAD, url, None, size)

    def post(folder: str, size: int) -> list:
        sizes = ["content-length-range", 1, 3 * MIB]
        form = signer.generate_presigned_post(bucket, f"{folder}/${{filename}}", Conditions=[sizes])
        return browser.execute_async_script(UPLOAD, form["url"], form["fields"], size)

    with connect("127.0.0.1", "path") as s3, connect("localhost", "virtual") as signer:
        assert (put("open", 1)[0], post("open", 1)[0]) == (200, 204)
        allow("https://other.test")
        assert put("refused", 1) == [0, "TypeError"]
        allow(origin)
        for result, key in ((put("put", 3 * MIB), "put"), (post("form", 3 * MIB), "form/ä b.txt")):
            stored = s3.get_object(Bucket=bucket, Key=key)
            assert (result[1], stored["Body"].read()) == (stored["ETag"], b"a" * 3 * MIB)
        status, text = post("large", 8 * MIB)
        assert status == 400 and "EntityTooLarge" in text
        keys = [it["Key"] for it in s3.list_objects_v2(Bucket=bucket)["Contents"]]
        assert keys == ["form/ä b.txt", "open", "open/ä b.txt", "put"]


@pytest.mark.release
def test_a_django_project_shows_its_media_and_static_files(cluster: Cluster, browser, tmp_path: Path) -> None:
    cluster.admin.create_bucket("photos")
    cluster.admin.create_bucket("static", public=True)
    key = named_sender(cluster, write=["photos", "static"]).credentials
    user = User(tmp_path / "home", cluster.s3, tmp_path, "", key.access_key, key.secret_key)
    del user.environment["AWS_DEFAULT_REGION"], user.environment["SSL_CERT_FILE"]
    for name, text in (("media/photo.svg", PHOTO), ("static/site.css", f"h1 {{ color: {RED} }}")):
        (user.home / name).parent.mkdir()
        (user.home / name).write_text(text)
    color = "return getComputedStyle(document.querySelector('h1')).color"
    with user.running(python_with("storages"), str(PROGRAMS / "with_django.py"), says=r"http://\S+/") as url:
        browser.get(url)
        assert browser.execute_script("return document.images[0].naturalWidth") == 40
        assert "Signature=" in browser.execute_script("return document.images[0].src")
        assert browser.execute_script(color) == RED
    # The compressed style sheet also works through the HTTP gateway.
    cluster.admin.put(
        {"/static/index.html": b'<!doctype html><link rel="stylesheet" href="site.css"><h1>a</h1>'}
    )
    browser.get(f"{cluster.gateway}/static/")
    assert browser.execute_script(color) == RED
