"""Outside sites, a content type that dws guessed runs no scripts in a real browser."""

import pytest

from tests.web.console.api_client import fetch
from tests.web.s3.sender import named_sender, parts_xml

pytestmark = pytest.mark.slow

#: Browsers run this script whether they take the document for HTML, SVG or XML.
DOCUMENT = b'<svg xmlns="http://www.w3.org/2000/svg"><script>window.ran = true</script></svg>'
HTML = {"Content-Type": "text/html"}


@pytest.fixture(scope="module")
def runs_script(tmp_path_factory):
    from tests.support import chromium  # selenium is not installed where the fast tests are collected

    with chromium.start(tmp_path_factory.mktemp("profile")) as browser:

        def visit(url):
            browser.get(url)
            assert "window.ran" in browser.page_source
            return bool(browser.execute_script("return window.ran"))

        yield visit


def test_only_a_declared_type_runs_scripts_outside_a_site(cluster, runs_script):
    send, bucket = named_sender(cluster, admin=True), f"/{cluster.bucket(public=True)}"
    for key in ("a.html", "a.svg", "a.xml"):
        send(f"PUT {bucket}/{key}", DOCUMENT)
    send(f"PUT {bucket}/declared.html", DOCUMENT, HTML)
    for start, headers in (("a", {}), ("declared", HTML)):
        send(f"PUT {bucket}/{start}-copy", headers={"x-amz-copy-source": f"{bucket}/{start}.html"})
        path = f"{bucket}/{start}-parts.html"
        upload = f"{path}?uploadId={send(f'POST {path}?uploads', headers=headers).texts('UploadId')[0]}"
        send(f"POST {upload}", parts_xml(send(f"PUT {upload}&partNumber=1", DOCUMENT).etag))
        token = {"Authorization": f"Bearer {cluster.admin_token}"}
        fetch(f"{cluster.gateway}{bucket}/{start}-http.html", "PUT", DOCUMENT, headers | token)

    def presigned(target):
        return cluster.s3 + send.presign(f"GET {target}").split()[1]

    names = [it.name for it in cluster.admin.list(f"{bucket}/")]
    assert len(names) == 10
    for name in names:
        assert runs_script(presigned(name)) == ("declared" in name), name
        for url in (presigned(name), cluster.s3 + name, cluster.gateway + name):
            headers = fetch(url).headers
            assert headers["x-content-type-options"] == "nosniff"
            assert headers["content-security-policy"] == (None if "declared" in name else "sandbox"), url
    assert runs_script(presigned(f"{bucket}/a.html?response-content-type=text%2Fhtml"))


def test_visited_page_runs_scripts_once_its_bucket_is_a_site(cluster, runs_script):
    bucket = cluster.bucket(public=True)
    advice = f"dws bucket set {bucket} --site"
    assert (
        advice in cluster.command("put", "-", "--to", f"/{bucket}/index.html", input=DOCUMENT.decode()).stderr
    )
    assert advice in cluster.command("doctor", "--json", check=False).stdout
    assert not runs_script(f"{cluster.gateway}/{bucket}/")
    cluster.admin.set_bucket(bucket, is_site=True)
    assert runs_script(f"{cluster.gateway}/{bucket}/")
    assert runs_script(f"{cluster.s3}/{bucket}/index.html")


def test_release_runs_scripts_in_any_bucket(cluster, runs_script, tmp_path):
    bucket = cluster.bucket(public=True, is_site=False)
    (tmp_path / "index.html").write_bytes(DOCUMENT)
    cluster.command("deploy", tmp_path, "--to", f"/{bucket}/")
    assert runs_script(f"{cluster.gateway}/{bucket}/")
