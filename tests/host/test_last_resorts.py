"""Real hosts revive nothing after a rebuild, a recovery, or a lost write to the catalog's file."""

import shutil

import pytest

import dws
from dws.protocol.messages import Action, Step
from dws.protocol.roles import CLIENT_ROLES
from dws.runtime.files.store_directory import CATALOG_NAME
from tests.access.tables import assert_table
from tests.support.waiting import until
from tests.web.sites.client import ask

pytestmark = pytest.mark.slow

BLOCK_BYTES = 4096
#: An LMDB block begins with its own number.
NUMBER_BYTES = 8


def test_rebuilt_host_serves_and_unlocks_nothing_until_an_admin_confirms_the_folder(hosts):
    host = hosts.new().start("--set", "rebuild_quiet_s=1")
    with host.client() as client:
        client.create_bucket("www")
        client.create_bucket("vault", object_lock=dws.LockSettings())
        client.put({"/www/index.html": b"home", "/www/customers.csv": b"secret"})
        held = client.put({"/vault/a": b"a"}, locks={"/vault/a": dws.ObjectLock(legal_hold=True)}).version
        reader = client.create_access_key("reader", read=["/vault"]).token
        admin = client.create_access_key("admin", admin=True).token
        client.remove(["/www/customers.csv"])
    host.command("domain", "add", "www.test", "--to", "/www", "--yes")
    host.command("domain", "add", "members.test", "--to", "/www/members", "--yes")
    host.command("password", "set", "/www/members", "ann", input="password")
    host.command("proxy", "add", "app.test", f"unix:{hosts.directory}/app.sock")
    host.stop()
    shutil.rmtree(host.directory.balancer)
    host.start("--rebuild")

    def statuses():
        return [
            ask(f"{host.url}/", Host="www.test").status,
            ask(f"{host.url}/customers.csv", Host="www.test").status,
            ask(f"{host.url}/", Host="app.test").status,
            ask(f"{host.url}/vault/a", token=reader).status,
            ask(f"{host.url}/www/index.html", token=admin).status,
        ]

    assert statuses() == [503] * 5
    for fields in ({}, {"Authorization": "Basic YW5uOnBhc3N3b3Jk"}):
        for name in ("www.test", "app.test", "members.test"):
            _, headers, text = ask(f"{host.url}/", Host=name, **fields)
            assert b"closed after a recovery" in text and "www-authenticate" not in headers
            assert headers["cache-control"] == "no-store"
    assert "dws bucket confirm" in host.command("doctor", check=False).stdout
    with host.client() as client, pytest.raises(dws.Refused, match="dws bucket confirm"):
        client.revise([Step(Action.DELETE, "/vault/a", held)])

    host.command("rm", "/www/customers.csv")
    host.command("history", "/www/customers.csv", "--purge", "--erase", "--yes")
    keys = [host.command("keys", "show", role).stdout.strip() for role in CLIENT_ROLES]
    balancer = host.directory.balancers_url
    variables = ({"DWS_BALANCER": balancer, "DWS_KEY": key, "DWS_KEYS": None} for key in keys)
    codes = [str(host.command("bucket", "confirm", "www", env=it, check=False).exit_code) for it in variables]
    assert_table("recovery_commands.txt", [["command", *CLIENT_ROLES], ["dws bucket confirm NAME", *codes]])
    # No app listens behind the proxy.
    until(lambda: statuses() == [200, 404, 503, 503, 200], "only the site to be open")
    host.command("bucket", "confirm", "/")
    until(lambda: statuses() == [200, 404, 503, 200, 200], "all folders to be open")
    assert "bucket confirm" in host.command("audit").stdout


def test_host_repairs_a_catalog_block_that_went_back_to_before_a_removal(hosts):
    host = hosts.new().start()
    file = host.directory.balancer / CATALOG_NAME

    def blocks_with(key):
        content = file.read_bytes()
        blocks = {at: content[at : at + BLOCK_BYTES] for at in range(0, len(content), BLOCK_BYTES)}
        return {at: block for at, block in blocks.items() if key in block}

    with host.client() as client:
        client.create_bucket("www", public=True, history_s=0)
        client.put({f"/www/{number:03}": b"page" for number in range(300)})
        *_, old = until(lambda: blocks_with(b"p/www/150"), "a checkpoint").values()
        client.remove(["/www/150"])
    # A restart empties the balancer's cache of entries. Its check of the catalog is over before the fault.
    host.stop()
    host.start()
    neighbour = next(it for it in (b"p/www/149", b"p/www/151") if it in old)
    with file.open("r+b") as opened:
        for at in blocks_with(neighbour):
            opened.seek(at + NUMBER_BYTES)
            opened.write(old[NUMBER_BYTES:])

    assert ask(f"{host.url}/www/150").status != 200
    host.wait_for_log("the catalog was restored")
    until(lambda: ask(f"{host.url}/www/151").status == 200, "the site to be back")
    assert ask(f"{host.url}/www/150").status == 404


@pytest.mark.release
@pytest.mark.timeout(600)
def test_standby_that_missed_a_removal_recovers_with_closed_folders(hosts):
    first = hosts.new().start("--name", "a", "--set", "dead_s=4")
    second, third = hosts.join(first, "--name", "b"), hosts.join(first, "--name", "c")
    first.wait_until_highly_available()
    with first.client() as client:
        client.create_bucket("www", public=True)
        client.put({"/www/removed": b"secret"}, copies=3)
        third.stop()
        client.remove(["/www/removed"])
    first.kill()
    second.kill()

    recovery = third.command("host", "recover", "--yes", "--data", third.directory.path)
    assert recovery.stdout.index("Start it") < recovery.stdout.index("dws bucket confirm")
    third.start()
    assert ask(f"{third.url}/www/removed").status == 503
    third.command("bucket", "confirm", "/")
    third.stop()
    with third.start().client() as client:
        assert not client.status().closed
