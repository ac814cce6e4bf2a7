"""A link gives what was shared and nothing later, and a share link can be listed and withdrawn."""

import time

import pytest

from dws.protocol.names import SHARE_LINKS
from dws.web.console.api.links import BUCKET_LINKS_MAX
from tests.web.console.api_client import NASTY, Api, deploy_body, fetch, unzipped

pytestmark = pytest.mark.slow


@pytest.fixture
def api(cluster, customer):
    return Api(cluster.console, customer.token)


def share(api, name, **options):
    return api.url + api.ok("POST", "links", name=name, valid_s=600, **options)["url"]


def listed(api, **query):
    return [it["name"] for it in api.ok("GET", "links", **query)["links"]]


@pytest.mark.parametrize("history_s", [0, 3600])
def test_link_ends_with_its_file(api, client, bucket, history_s):
    client.set_bucket(bucket, history_s=history_s)
    names = [bucket + it for it in ("deleted", "moved", "replaced", "restored", NASTY)]
    deleted, moved, replaced, restored, kept = names
    version = client.put(dict.fromkeys(names, b"shared")).version
    urls = [[share(api, name, listed=it) for it in (True, False)] for name in names]
    assert sorted(listed(api)) == sorted(names)
    client.remove([deleted, restored])
    api.ok("POST", "moves", source=moved, target=f"{moved}2")
    client.put(dict.fromkeys([deleted, moved, replaced], b"later"))
    if history_s:
        client.restore_version(restored, version)
        assert fetch(share(api, restored, listed=False)).body == b"shared"
    client.set_bucket(bucket, history_s=3600 - history_s)
    assert [[fetch(it).status for it in pair] for pair in urls] == [[404, 404]] * 4 + [[200, 200]]
    assert b"deleted, moved or replaced" in fetch(urls[0][0]).body
    assert listed(api) == [kept]


def test_link_to_a_folder_leaves_out_later_files_and_ends_with_a_shared_one(api, client, bucket):
    old = client.put({f"{bucket}old": b"old"}).version
    client.remove([f"{bucket}old"])
    client.put({f"{bucket}a": b"a", f"{bucket}b": b"b"})
    url, own = share(api, bucket), api.ok("POST", "links", name=bucket, valid_s=600, listed=False)
    client.put({f"{bucket}later": b"later"})
    assert unzipped(fetch(url).body) == {"a": b"a", "b": b"b"}
    client.restore_version(f"{bucket}old", old)
    assert fetch(url).status == 404
    url = share(api, bucket)
    client.put({f"{bucket}a": b"replaced"})
    assert fetch(url).status == 404
    assert unzipped(fetch(api.url + own["url"]).body)["a"] == b"replaced"
    assert own["expires_at"] <= time.time() + 61


def test_link_to_a_release_does_not_open_a_later_site_of_that_name(api, bucket):
    site = f"{bucket}www/"
    api.ok("POST", "deploys", deploy_body({"/index.html": b"shared"}), site=site)
    urls = [share(api, it, site=site, release=1) for it in (site, f"{site}index.html")]
    api.ok("DELETE", "site", site=site, plan=api.ok("GET", "site-removal", site=site)["plan"])
    assert api.ok("POST", "deploys", deploy_body({"/index.html": b"later"}), site=site)["release"] == 1
    assert [fetch(it).status for it in urls] == [404, 404]


def test_link_is_withdrawn_by_its_maker_or_by_a_writer(cluster, api, client, bucket):
    name = f"{bucket}a"
    client.put({name: b"a", f"{name}b": b"b"})
    keys = [client.create_access_key(f"{bucket[1:-1]}-{it}", read=[bucket]) for it in ("maker", "other")]
    maker, other = (Api(cluster.console, it.token) for it in keys)
    first, second, third = (
        maker.ok("POST", "links", name=it, valid_s=600) for it in (name, name, f"{name}b")
    )
    assert listed(api, path=name) == listed(maker, path=name) == [name, name] and listed(other) == []
    assert other.send("DELETE", "links", id=first["id"]).status == 404
    maker.ok("DELETE", "links", id=first["id"])
    assert [fetch(api.url + it["url"]).status for it in (first, second)] == [403, 200]
    assert fetch(api.url + first["url"].replace(f"id={first['id']}&", "")).status == 403
    api.ok("DELETE", "links", id=second["id"])
    assert b"withdrawn" in fetch(api.url + second["url"]).body
    assert client.stat([SHARE_LINKS + third["id"]])[0].record.expires == third["expires_at"]
    assert f"{name}b" in listed(Api(cluster.console, cluster.admin_key.token))
    client.revoke_access_key(keys[0].key.name)
    assert listed(api) == []


@pytest.mark.release
def test_bucket_has_a_limited_number_of_live_links(api, client, bucket):
    client.put({f"{bucket}a": b"a", f"{bucket}b": b"b"})
    for name in "a" * (BUCKET_LINKS_MAX - 1) + "b":
        share(api, bucket + name)
    assert api.send("POST", "links", name=f"{bucket}a", valid_s=60).status == 413
    assert fetch(share(api, f"{bucket}a", listed=False)).body == b"a"
    client.remove([f"{bucket}b"])
    share(api, f"{bucket}a")
    pages = [api.ok("GET", "links")]
    while cursor := pages[-1]["cursor"]:
        pages.append(api.ok("GET", "links", cursor=cursor))
    assert len({it["id"] for page in pages for it in page["links"]}) == BUCKET_LINKS_MAX
