"""A cluster goes on with what an earlier release has stored."""

from pathlib import Path

import boto3
import pytest
import requests
from botocore.exceptions import ClientError

import dws
from dws.errors import NotFound
from tests.releases.proxy_scene import upstreams, wrong_responses
from tests.stores.earlier_stores import (
    ARCHIVES,
    DRAINED,
    PAGES,
    REMOVED,
    UPSTREAMS_AT,
    WEBSERVERS,
    WHOLE_HOSTS,
    unpack,
)
from tests.support.launcher.launch import NodeCluster, launch
from tests.support.waiting import WITHIN_S, until

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda archive: archive.stem)
def test_a_cluster_starts_on_stores_of_an_earlier_release(tmp_path: Path, archive: Path) -> None:
    unpack(archive, tmp_path)
    with launch(tmp_path, layout=NodeCluster, webservers=0) as running:
        for name in (*WEBSERVERS, DRAINED):
            running.add(name)
        running.start(*WEBSERVERS, DRAINED)
        running.wait_alive(*WEBSERVERS)
        running.wait_state(DRAINED, "draining")
        running.check_all_stored(PAGES)
        with running.client() as client:
            assert [record.name for record in client.list()] == sorted(PAGES)
            with pytest.raises(NotFound):
                client.get(REMOVED)
            client.put({"/replaced": b"the third version"})
            client.resume(DRAINED)
        running.wait_alive(DRAINED)
        running.check_stored("/replaced", b"the third version")


@pytest.fixture
def upstream_servers():
    with upstreams(*UPSTREAMS_AT):
        yield


@pytest.mark.parametrize("release", WHOLE_HOSTS)
def test_a_host_of_an_earlier_release_keeps_its_files_guards_and_keys(
    release: str, tmp_path: Path, request: pytest.FixtureRequest, hosts
) -> None:
    if release == "0.8.0":
        request.getfixturevalue("upstream_servers")
    unpack(WHOLE_HOSTS[release], tmp_path)
    host = hosts.new()
    (tmp_path / "host").rename(host.directory.path)
    host.start_with_all_ports()

    def visit(domain: str, path: str, user: str = "") -> int:
        options = {"headers": {"host": domain}, "auth": (user, "public-test") if user else None}
        return requests.get(host.url + path, allow_redirects=False, timeout=WITHIN_S, **options).status_code

    def s3(key: str):
        secret = {"aws_access_key_id": key, "aws_secret_access_key": "public-test-secret"}
        return boto3.client("s3", endpoint_url=host.s3, region_name="us-east-1", **secret)

    for path, user in (("/members/", "ann"), ("/staff/", "eve")):
        assert (visit("shop.test", path), visit("shop.test", path, user)) == (401, 200)
    assert (visit("shop.test", "/"), visit("shop.test", "/old"), visit("git.test", "/")) == (200, 301, 401)
    assert visit("shop.test", "/büro/") == 403
    assert (visit("localhost", "/files/batch/05"), visit("localhost", "/files/batch/06")) == (200, 401)

    assert s3("PUBLICTESTKEY").get_object(Bucket="vault", Key="deed")["Body"].read() == b"amended"
    s3("PUBLICFORMKEY").put_object(Bucket="files", Key="added", Body=b"")
    for key in ("PUBLICFORMKEY", "PUBLICREVOKEDKEY"):
        with pytest.raises(ClientError, match=r"AccessDenied|InvalidAccessKeyId"):
            s3(key).delete_object(Bucket="files", Key="added")

    with host.client(timeout_s=WITHIN_S) as client:
        assert {name: client.get(f"/files{name}") for name in PAGES} == PAGES
        kept = client.version_listing("/kept/").versions
        assert sorted(client.get(it.name, version=it.version) for it in kept) == [b"first", b"second"]
        assert [it.kind for it in client.bulk_changes()] == (["rm"] if release == "0.7.0" else [])
        dws.Site(client, "/shop").rollback()
    assert requests.get(host.url, headers={"host": "shop.test"}, timeout=WITHIN_S).text == "release 1"
    if release == "0.7.0":
        return

    until(lambda: visit("root.test", "/") == 200, "the upstreams are reachable")
    assert wrong_responses(host.url) == {}
    for path, user in (("/team/", "bob"), ("/drafts/", "ann")):
        assert (visit("docs.test", path), visit("docs.test", path, user)) == (401, 200)
    assert [visit("docs.test", it) for it in ("/team/open", "/sso/", "/moved/page-79")] == [200, 200, 301]
    with host.client(timeout_s=WITHIN_S) as client:
        assert [it.id for it in client.bucket("files").settings.lifecycle] == ["tagged", "plain"]
    assert "rfc2136" in host.command("cert", "dns", "ls").stdout
