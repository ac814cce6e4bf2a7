"""`dws why URL` tells what a gateway does with a request, and `dws domain show` with all of a domain's."""

import json

import pytest

import dws
from dws.tenancy.records import Rule
from tests.sdk.test_password_review import LOCKED, Shop
from tests.support.launcher.launch import launch
from tests.support.launcher.transports import both_transports
from tests.support.ports import free_port
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@both_transports
def test_why_names_the_guards_and_the_action_with_their_sources(shared_cluster, tmp_path):
    shop = Shop(shared_cluster, tmp_path, LOCKED | {"_redirects": b"# moved\n/old/* /members/:splat 308"})
    shared_cluster.admin.add_proxy(shop.host, [upstream := f"localhost:{free_port()}"])
    shared_cluster.admin.set_password(f"{shop.host}/api", "bob", "secret")

    def why(url, *flags):
        printed = shared_cluster.command("why", url, "--json", *flags).stdout
        assert "secret" not in printed and "ann:file" not in printed
        return [(it["text"], it["source"]) for it in json.loads(printed)]

    assert why(f"https://{shop.host.upper()}/%6Dembers/list.csv") == [
        ("require a password of a rule file", f"{shop.folder}_headers, line 2"),
        (f"send {shop.folder}members/list.csv with status 200", ""),
    ]
    assert why(f"{shop.host}/old/a", "--method", "post") == [
        ("redirect to /members/a with status 308", f"{shop.folder}_redirects, line 2")
    ]
    guard, action = why(f"{shop.host}/api/a")
    assert guard == ("require the password of bob", f"dws password set {shop.folder}api/")
    assert upstream in action[0] and action[1] == f"dws proxy add {shop.host}"
    assert [shop.visit(it) for it in ("/", "/members/list.csv", "/api/a", "/other")] == [200, 401, 401, 503]
    assert "require an access key" in why(f"http://localhost{shop.folder}")[0][0]


def test_why_says_when_it_cannot_know_the_answer(tmp_path):
    with launch(tmp_path / "data", "--hostname", "dws.test") as cluster:
        until(lambda: any(it.reserved_hosts for it in cluster.status().front_ends), "the gateway's names")
        shop = Shop(cluster, tmp_path)
        preview = dws.Site(cluster.admin, shop.folder).deploy(shop.directory, preview=True).release
        cluster.admin.add_domain("*.dws.test", to=shop.folder)
        reasons = {
            f"{shop.host}/members/": "--listings",
            f"{shop.host}/{preview.preview_path.removeprefix(shop.folder)}": "preview",
            "console.dws.test/": "--hostname",
            "typo.test/": "not a domain",
        }
        for url, reason in reasons.items():
            refused = cluster.command("why", url, check=False)
            assert refused.exit_code and reason in refused.stderr and not refused.stdout
        assert "refuse with 404" in cluster.command("why", f"{shop.host}/missing").stdout
        assert "require an access key" in cluster.command("why", f"dws.test{shop.folder}").stdout


def test_commands_know_every_proxy_of_a_domain_by_its_name(shared_cluster, tmp_path):
    shop, admin, run = Shop(shared_cluster, tmp_path), shared_cluster.admin, shared_cluster.command
    upstream = f"localhost:{free_port()}"
    rules = [
        Rule(path="/api/*", methods=("POST",), proxy=(upstream,), request_headers={"X-Key": "secret"}),
        Rule(path="/api/*", proxy=(f"{upstream}/v1",), rate_limit="10/s"),
        Rule(path="/old", redirect="/new", status=302),
    ]
    admin.set_domain(shop.host, rules=rules, aliases=[f"www.{shop.host}"])
    for path in ("", "/cart"):
        admin.add_proxy(shop.host + path, [upstream])
    admin.set_password(f"{shop.host}/cart", "bob", "secret")
    second = f"{shop.host}/api#2"

    table = json.loads(run("domain", "show", f"www.{shop.host}", "--json").stdout)["table"]
    assert [(it["kind"], it["matches"], it["source"]) for it in table] == [
        ("guard", "/api/*", "rule 2"),
        ("guard", "/cart/*", f"dws password set {shop.folder}cart/"),
        ("headers", "POST /api/*", "rule 1"),
        ("action", "POST /api/*", "rule 1"),
        ("action", "/api/*", "rule 2"),
        ("action", "/old", "rule 3"),
        ("action", "/cart/*", f"dws proxy add {shop.host}/cart"),
        ("action", "/*", f"dws domain add {shop.host}"),
        ("action", "/*", f"dws proxy add {shop.host}"),
    ]
    assert "no such domain" in run("domain", "show", "none.test", check=False).stderr

    assert shop.visit("/api/a") == 503
    until(lambda: f"proxy={second}" in run("logs", "--site", second).stdout, "the log entry")
    commands = [
        ("domain", "show", shop.host), ("domain", "ls"), ("why", f"{shop.host}/api/a"), ("sites",),
        ("bucket", "rm", "-r", shop.folder, "--dry-run"), ("domain", "rm", shop.host, "--allow-public"),
    ]  # fmt: skip
    for command in commands:
        result = run(*command)
        assert second in result.stdout + result.stderr and "secret" not in result.stdout, command
