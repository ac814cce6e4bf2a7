"""The console's dry runs, and the dialogs that show them."""

import pytest

import dws
from dws.access.public_access import PublicAccess
from dws.config.review import new_hash
from dws.web.s3.wire.policy_documents import policy_for
from tests.web.console.api_client import Api
from tests.web.s3.boto import connect
from tests.web.s3.sender import Credentials, Sender

pytestmark = pytest.mark.slow

UPSTREAM = "localhost:9"


@pytest.fixture
def host(client, bucket):
    """Return a site's domain with an alias, a rule's password, and proxies in rules and in a record."""
    # A password of one site must not concern the upstream of another.
    host, upstream = f"{bucket[1:-1]}.test", UPSTREAM + bucket[:-1]
    client.put({f"{bucket}index.html": b"home"})
    client.add_domain(host, to=bucket)
    rules = [
        dws.Rule(path="/staff/*", passwords={"<b>ann": new_hash("sesame")}),
        dws.Rule(path="/api/*", methods=("POST",), proxy=(upstream,), request_headers={"X-Key": "sesame"}),
        dws.Rule(path="/api/*", proxy=(f"{upstream}/v2",)),
    ]
    client.set_domain(host, rules=rules, aliases=[f"www.{host}"])
    client.add_proxy(f"{host}/cart", [upstream])
    return host


def changes_in(reply):
    assert reply.status == 200 and b"sesame" not in reply.body and b"scrypt" not in reply.body, reply.body
    return {f"{it['action']} {it['kind']} {it['name']}" for it in reply.json["changes"]}


def test_dry_run_returns_the_plan_and_changes_nothing(cluster, client, bucket, customer, host):
    api, name = Api(cluster.console, cluster.admin_key.token), bucket[1:-1]
    client.set_password(bucket, "bob", "sesame", allow_losses=True)
    password = {"path": bucket, "user": "bob"}
    requests = [
        ("POST proxies", {"name": "new.test", "upstreams": [UPSTREAM]}, "add domain new.test"),
        ("PATCH proxies", {"name": f"{host}/cart", "timeout_s": 5}, f"change proxy {host}/cart"),
        ("DELETE proxies", {"name": f"{host}/api#2"}, f"change domain {host}"),
        ("POST domains", {"host": "new.test", "site": bucket}, "add domain new.test"),
        ("DELETE domains", {"host": host}, f"remove proxy {host}/cart"),
        ("POST passwords", password | {"password": "sesame2"}, f"change password {bucket} for bob"),
        ("DELETE passwords", password, f"remove password {bucket} for bob"),
        ("POST buckets", {"name": "new"}, "add bucket new"),
        ("PATCH buckets", {"name": name, "public": True}, f"change bucket {name}"),
        ("POST keys", {"name": "new", "admin": True}, "add access-key new"),
        ("DELETE keys", {"name": name}, f"remove access-key {name}"),
    ]
    before = client.internal.config().checksum, client.audit_log()
    for route, parameters, change in requests:
        assert change in changes_in(api.plan(*route.split(), **parameters)), route

    # A request that cannot be planned must not be carried out.
    plan = api.ok("GET", "bucket-removal", name=name)["plan"]
    assert api.plan("DELETE", "buckets", name=name, plan=plan).status == 400
    assert api.plan("DELETE", "keys", name=name, descendants="true").status == 400
    assert api.send("DELETE", "keys", name=name, dry_run="perhaps").status == 400
    assert api.send("POST", "buckets", name="new", dry_run=True).status == 400
    assert (client.internal.config().checksum, client.audit_log()) == before


def test_plan_says_that_a_new_visibility_ends_the_policy(cluster, customer, bucket):
    name, api = bucket[1:-1], Api(cluster.console, cluster.admin_key.token)
    s3 = connect(Sender(cluster.s3.removeprefix("http://"), Credentials(customer.key.id, customer.secret)))
    s3.put_bucket_policy(Bucket=name, Policy=policy_for(PublicAccess(readable=("media/",)), name))
    [change] = api.plan("PATCH", "buckets", name=name, public=False).json["changes"]
    assert "- the public parts of its S3 policy" in change["details"]


def test_customer_learns_only_their_own_passwords_from_a_plan(cluster, client, bucket, customer, host):
    api = Api(cluster.console, customer.token)
    for path in ("/rival/", bucket):
        client.set_password(path, "bob", "sesame", allow_losses=True)
    own = api.plan("DELETE", "passwords", path=bucket, user="bob")
    assert changes_in(own) == {f"remove password {bucket} for bob"} and b"rival" not in own.body
    foreign = [api.plan("DELETE", "passwords", path="/rival/", user=user) for user in ("bob", "nobody")]
    assert foreign[0].status == 403 and foreign[0].body == foreign[1].body
    assert api.plan("DELETE", "domains", host=host).status == 403
    [rule] = api.ok("GET", "passwords", path=bucket)["rules"]
    assert rule == {"address": f"{host}/staff/*", "number": 1, "users": None}
    assert api.ok("GET", "passwords", path=f"{bucket}other/")["rules"] == []


def test_dialogs_show_what_a_removal_takes_with_it(console, cluster, client, bucket, host):
    console.sign_in(cluster.admin_key)
    console.go("sites", site=bucket)
    console.sees(f"{host}/staff/*", "<b>ann", f"{host}/api#2")
    assert "None is set here" not in console.text
    console.photograph("site-with-rules")
    console.click(f"Remove {host}")
    console.sees(f'aliases = ["www.{host}"]', 'path = "/staff/*"', f"proxy {host}/cart")
    console.photograph("remove-domain")
    console.dismiss()

    console.click(f"{host}/api#2")
    console.click("Remove proxy")
    console.sees(f'{UPSTREAM}{bucket}v2"]')
    console.photograph("remove-proxy")
    console.confirm("Remove")
    console.sees(f"Removed the proxy {host}/api#2")
    assert console.command() == ["dws", "proxy", "rm", f"{host}/api#2"]

    for aliases in ([f"www.only.{host}"], []):
        client.add_proxy(f"only.{host}", [f"{UPSTREAM}/only"])
        client.set_domain(f"only.{host}", aliases=aliases)
        console.go("proxies", name=f"only.{host}")
        console.click("Remove proxy")
        console.sees(f"remove\nproxy only.{host}")
        is_predicted = f"remove\ndomain only.{host}" in console.text
        console.confirm("Remove")
        console.sees(f"Removed the proxy only.{host}")
        assert is_predicted == all(it.host != f"only.{host}" for it in client.domains()) == (not aliases)
