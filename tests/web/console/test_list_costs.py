"""The cost of a list of buckets or sites follows its length, however many customers the cluster has."""

import asyncio
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

import dws
from dws.access.policy import FrontEnd, Principal
from dws.cli.program import program
from dws.cli.tenancy import buckets as bucket_commands
from dws.sdk.internals import Internals
from dws.tenancy.redirects import redirecting_to
from dws.web.console.api import buckets, sites
from dws.web.console.requests.caller import Caller
from dws.web.s3.operations.buckets import _creation_times

pytestmark = pytest.mark.slow

NAMES = [f"customer-{number}" for number in range(6)]


@pytest.fixture(scope="module")
def keys(cluster):
    """Create the customers, and return their keys."""
    client = cluster.admin
    for name in NAMES:
        client.create_bucket(name)
        client.add_domain(f"{name}.test", to=f"/{name}")
        client.add_domain(f"www.{name}.test", redirect_to=f"https://{name}.test")
    return [client.create_access_key(name, objects=[f"/{name}/"]).key for name in NAMES]


def handle(cluster, key, handler):
    """Run a handler in this process, with the configuration that a gateway keeps in memory."""

    async def run():
        async with dws.connect_async(cluster.endpoint, key=cluster.key()) as client:
            config = await client.internal.config()
            return await handler(
                SimpleNamespace(
                    client=client, caller=Caller(config, Principal.of_key(FrontEnd.HTTP, key)),
                    services=SimpleNamespace(watch=SimpleNamespace(config=config)), query=lambda kind: None,
                )
            )  # fmt: skip

    return asyncio.run(run())


def test_customers_lists_read_only_the_customers_folder(cluster, keys, monkeypatch):
    prefixes, pager = [], Internals.pager

    def watched(self, request, *arguments):
        prefixes.append(request.prefix)
        return pager(self, request, *arguments)

    async def lists(call):
        monkeypatch.setattr(Internals, "pager", watched)
        storage = SimpleNamespace(client=call.client, has_pages=call.client.internal.has_pages)
        in_s3 = await _creation_times(storage, call.caller.config, ["/customer-0/"])
        return (await buckets.list_buckets(call))["buckets"], (await sites.list_sites(call))["sites"], in_s3

    [bucket], [site], in_s3 = handle(cluster, keys[0], lists)
    assert bucket["redirects"] == site["redirects"] == ["www.customer-0.test"] and [*in_s3] == ["customer-0"]
    assert set(prefixes) == {"/customer-0/"}


def test_admins_list_examines_each_redirect_once(cluster, keys, monkeypatch):
    examined = []

    def watched(redirects, *arguments):
        examined.extend(redirects := list(redirects))
        return redirecting_to(redirects, *arguments)

    monkeypatch.setattr(buckets, "redirecting_to", watched)
    handle(cluster, cluster.admin_key.key, buckets.list_buckets)
    assert len(examined) == len(NAMES)


def test_bucket_ls_examines_only_the_keys_that_reach_a_bucket(cluster, keys, monkeypatch):
    examined, has_grant = [], bucket_commands._has_grant

    def watched(key, info, *actions):
        examined.append((key.name, info.name))
        return has_grant(key, info, *actions)

    monkeypatch.setattr(bucket_commands, "_has_grant", watched)
    result = CliRunner().invoke(program, ["bucket", "ls"], env=cluster.environment)
    assert "keys admin, customer-3\n" in result.stdout
    assert [it for it in examined if it[0] != "admin"] == [(name, name) for name in NAMES]
