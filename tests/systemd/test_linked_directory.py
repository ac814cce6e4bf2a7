"""/var/lib/dws is a link to a directory on a larger volume."""

import pytest

from tests.support.waiting import until
from tests.systemd.hosts import Host, Hosts
from tests.systemd.pages import Page

ADDRESSES = {"one": "192.0.2.10"}
MOUNT = "mkdir -p /mnt/large; mount -t tmpfs none /mnt/large"

pytestmark = [pytest.mark.slow, pytest.mark.release, pytest.mark.timeout(900)]


def check_works(host: Host) -> None:
    host.run("/opt/dws/bin/dws setup; echo hello > hello.txt; dws put hello.txt --to /hello.txt")
    host.run("systemctl restart dws; dws setup")
    assert host.run("dws get /hello.txt -o -") == "hello\n"
    assert host.run("readlink /var/lib/dws; stat -c %U /mnt/large/dws/roster.json") == "/mnt/large/dws\ndws\n"
    host.run("dws doctor")
    # The unit's sandbox must leave shared memory writable.
    assert host.run("readlink /var/lib/dws/balancer/catalog.mdb-lock").startswith("/dev/shm/")
    assert "mnt-large.mount" in host.run("systemctl show --property=After dws")
    # The services of apps keep their directories below the link.
    host.run("systemd-run --wait --uid=dws --property=StateDirectory=dws/app/shop true")

    host.run("systemctl stop dws; umount /mnt/large")
    assert host.attempt("systemctl start dws").returncode
    assert "mount its disk" in host.attempt("dws setup").stdout
    assert not host.run("ls -A /mnt/large")


def test_host_is_set_up_behind_a_link(hosts: Hosts) -> None:
    hosts["one"].run(f"{MOUNT}; mkdir /mnt/large/dws; ln -s /mnt/large/dws /var/lib/dws")
    check_works(hosts["one"])


def test_directory_moves_behind_a_link(hosts: Hosts) -> None:
    host = hosts["one"]
    host.run(f"{MOUNT}; /opt/dws/bin/dws setup; echo old > old.txt; dws put old.txt --to /old.txt")
    [commands] = Page("operations/maintenance.md").commands("Move the data to a larger volume")
    # An operator may lose the files' owner in the move, and may start the service without `dws setup`.
    host.run(commands.replace("dws setup", "chown -R root /mnt/large/dws; systemctl start dws"))
    until(lambda: host.attempt("dws get /old.txt -o -").stdout == "old\n", "the host serves", every_s=1)
    check_works(host)
