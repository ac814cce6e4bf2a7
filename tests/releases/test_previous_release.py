"""Hosts of the previous release, installed from the git history, are upgraded while they serve."""

import os
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
import requests

import dws
from dws.tenancy.records import Rule
from tests.host.load import Load
from tests.releases.history import PREVIOUS, PREVIOUS_VERSION, extract
from tests.support.launcher.commands import finish
from tests.support.waiting import WITHIN_S, until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def previous(tmp_path_factory):
    """Return the variables with which a process runs the previous release, on today's dependencies."""
    extract(PREVIOUS, directory := tmp_path_factory.mktemp("previous"))
    words = ["install", "-q", "--no-deps", "--no-compile", "--target", directory / "installed", directory]
    subprocess.run([sys.executable, "-m", "pip", *words], check=True)
    return {"PYTHONPATH": str(directory / "installed")}


@pytest.fixture
def old_dws(previous):
    """Return a function that runs the previous release's command on a host or cluster."""
    variables = previous | {"DWS_TIMEOUT_S": str(WITHIN_S)}
    return lambda place, *arguments, check=True: finish(place.spawn(*arguments, env=variables), check)


def site(directory: Path, text: str) -> Path:
    (directory / text).mkdir()
    (directory / text / "index.html").write_text(text)
    return directory / text


def get(url: str, **headers: str) -> requests.Response:
    return requests.get(url, headers=headers, timeout=WITHIN_S)


@pytest.mark.timeout(900)
def test_three_hosts_are_upgraded_one_by_one_under_load(hosts, previous, old_dws, tmp_path):
    first, *others = members = [hosts.new() for _ in range(3)]
    for host in members:
        host.variables = previous
        host.start(*(["--join", old_dws(first, "host", "invite").stdout.strip()] if host in others else []))
    first.wait_until_highly_available()
    old_dws(first, "deploy", site(tmp_path, "shop"), "--to", "/shop", "--domain", "shop.test")
    # This password is stored for the folder /staff.test/, and protects nothing yet.
    old_dws(first, "deploy", site(tmp_path, "staff"), "--to", "/staff", "--domain", "staff.test")
    (tmp_path / "password").write_text("secret")
    with (tmp_path / "password").open() as typed:
        finish(first.spawn("password", "set", "staff.test", "ann", env=previous, stdin=typed), True)
    assert get(first.url, host="staff.test").text == "staff"
    assert [host.entry.version for host in members] == [PREVIOUS_VERSION] * 3

    with first.client(timeout_s=WITHIN_S) as client:
        pages = {"/large": os.urandom(3 << 20)}
        client.put(pages)
        client.set_bucket("shop", quota_bytes=1 << 20)
        # The load passes through an old gateway twice, and then through a new one.
        for host, neighbor in zip(members, [*others, first], strict=True):
            # Clients of both releases change records, whichever release leads.
            old_dws(first, "access-key", "create", f"old-{members.index(host)}", "--read", "/shop/")
            client.create_access_key(f"new-{members.index(host)}", read=["/shop/"])
            with closing(Load(neighbor)) as load:
                assert host.stop() == 0
                assert "Traceback" not in host.log
                load.wait_for_a_write()
                host.variables = {}
                host.start().wait_until_highly_available()
                load.wait_for_a_write()
            pages |= {name: name.encode() for name in load.written}
            assert [get(it.url, host="shop.test").text for it in members] == ["shop"] * 3
            until(lambda: get(others[-1].url, host="staff.test").status_code == 401, "the password to apply")
            if host is first:
                with pytest.raises(dws.Refused, match=f"runs dws {PREVIOUS_VERSION}"):
                    client.add_proxy("shop.test", ["localhost:9"], on=[host.entry.name])
                with pytest.raises(dws.Refused, match=f"runs dws {PREVIOUS_VERSION}"):
                    client.set_domain("shop.test", rules=[Rule(path="/closed", block=True)])
        assert client.get_many(list(pages)) == pages
        assert client.bucket("shop").settings.quota_bytes == 1 << 20
        assert len(client.access_keys()) == 6
        until(
            lambda: all(len(it.holders) >= 2 for it in client.stat(list(pages))), "each page has two copies"
        )
    first.wait_for_roster(
        lambda it: {host.version for host in it.hosts} == {dws.__version__}, "the new version"
    )
    assert get(f"{first.url}/shop/").status_code == 401
    assert get(first.url, host="staff.test", authorization="Basic YW5uOnNlY3JldA==").text == "staff"
    with first.client(timeout_s=WITHIN_S) as client:
        client.set_domain("shop.test", rules=[Rule(path="/closed", block=True)], allow_public=True)
    old_dws(first, "domain", "set", "shop.test", "--hsts", "1h")
    assert "upgrade it to 0.8.0" in old_dws(first, "domain", "rm", "shop.test", check=False).stderr
    assert get(f"{first.url}/closed", host="shop.test").status_code == 403
    old_dws(first, "deploy", site(tmp_path, "redeployed"), "--to", "/shop")
    assert get(first.url, host="shop.test").text == "redeployed"
    with first.client(timeout_s=WITHIN_S) as client:
        client.add_proxy("app.test", ["localhost:9"], on=[first.entry.name])
        client.set_domain("app.test", rules=[Rule(allow=("10.0.0.0/8",))])
    # A gateway that returns to the previous release cannot read the rules, so it closes their domains.
    assert others[-1].stop() == 0
    others[-1].variables = previous
    old = others[-1].start().url
    until(lambda: get(old, host="staff.test", authorization="Basic YW5uOnNlY3JldA==").ok, "it serves")
    assert [get(old, host=it).status_code for it in ("shop.test", "app.test")] == [503, 503]
    assert "not serving '/_dws/domains/app.test/'" in others[-1].log
    assert "Traceback" not in hosts.output
