"""Links at and below /var/lib/dws: root's to a larger volume, and those of the service's user."""

import pytest

from tests.support.waiting import until
from tests.systemd.hosts import Host, Hosts
from tests.systemd.pages import Page

ADDRESSES = {"one": "192.0.2.10"}
MOUNT = "mkdir -p /mnt/large; mount -t tmpfs none /mnt/large"
APP = "mkdir -p /etc/dws/apps; echo APP=wsgiref.simple_server:demo_app --at /shop > /etc/dws/apps/shop.env"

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
    host.run(f"{APP}; systemctl start dws-app@shop; systemctl stop dws-app@shop")
    assert host.run("stat -c '%U %a' /mnt/large/dws/app/shop") == "dws 750\n"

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


def test_app_service_does_not_give_away_a_directory_that_a_link_leads_to(hosts: Hosts) -> None:
    host = hosts["one"]
    host.run(f"/opt/dws/bin/dws setup; {APP}; mkdir -p /srv/shop; touch /srv/shop/code.py")
    for plant in ("ln -s /srv app", "rm app; mkdir app; ln -s /srv/shop app/shop"):
        host.run(f"cd /var/lib/dws; runuser -u dws -- sh -ec '{plant}'")
        started = host.attempt("systemctl restart dws-app@shop")
        assert host.run("stat -c %U /srv/shop /srv/shop/code.py") == "root\nroot\n"
        assert started.returncode
        host.run("systemctl stop dws-app@shop")
    assert "is a link" in host.run("journalctl -u dws-app@shop")

    host.run("rm /var/lib/dws/app/shop; systemctl start dws-app@shop")
    inside = "nsenter -t $(systemctl show --value -p MainPID dws-app@shop) -m -w -S $(id -u dws)"
    host.run(f"{inside} touch written; test -e /var/lib/dws/app/shop/written")
