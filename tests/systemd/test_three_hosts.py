"""The pages of docs/operations, followed word for word on three hosts: from nothing to a restart of each.

Its commands are run and its settings made as they stand there; only apt is left out, and pip has its packages
from a directory, since these hosts reach nobody but each other.
"""

import re

import pytest

from tests.support.waiting import until
from tests.systemd.hosts import Host, Hosts
from tests.systemd.installing import PAGE, give_keys, install_units
from tests.systemd.operations import has_live, operate, restart_each
from tests.systemd.pages import ROOT, configure

ADDRESSES = {"balancer": "192.0.2.10", "web-1": "192.0.2.11", "web-2": "192.0.2.12"}
#: A unit that never ended, as systemctl shows it.
STEADY = ["NRestarts=0", "ActiveState=active"]


def listening(host: Host) -> set[int]:
    return {int(port) for port in re.findall(r"^LISTEN.*?:(\d+) ", host.run("ss -Hltn"), re.M)}


def documented_ports() -> dict[str, set[int]]:
    """By the kind of host, from the table of ports."""
    ports: dict[str, set[int]] = {}
    rows = re.findall(r"^\| ([\w ]+) \| ([^|]*\d{4}[^|]*) \|", PAGE.section("Ports and firewall"), re.M)
    for host, cell in rows:
        ports.setdefault(host, set()).update(int(port) for port in re.findall(r"\d{4}", cell))
    return ports


def state(host: Host, unit: str) -> list[str]:
    return host.run(f"systemctl show -p ActiveState -p NRestarts {unit}").split()


def run_whole_cluster(host: Host) -> None:
    """`dws cluster run` in an empty directory, as the README shows it."""
    host.run("mkdir /tmp/empty && systemd-run --unit=whole --working-directory=/tmp/empty"
             " dws cluster run --webservers 2 --site /opt/dws/share/dws/site")  # fmt: skip
    until(lambda: "up: try `dws -b " in host.run("journalctl -u whole"), "a cluster on one host is up")
    assert "<title>" in host.fetched("http://127.0.0.1:8080/_dws/")
    host.run("systemctl stop whole")


def rebuild(host: Host) -> None:
    host.run("systemctl stop dws-balancer; rm -r /var/lib/dws/balancer/*")
    host.run("systemd-run --unit=rebuild --uid=dws dws serve balancer --data /var/lib/dws/balancer --rebuild")
    until(lambda: "the catalog is rebuilt" in host.run("journalctl -u rebuild"), "the catalog is rebuilt")
    host.run("systemctl kill --signal=INT rebuild")
    until(lambda: host.attempt("systemctl is-active rebuild").returncode != 0, "the rebuild ends")
    host.run("systemctl start dws-balancer")


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.release
def test_operations_docs_install_rebuild_and_operate_a_three_host_cluster(hosts: Hosts) -> None:
    balancer, *others = hosts.values()
    for host in hosts.values():
        install_units(host)
    run_whole_cluster(balancer)

    give_keys(balancer, others)
    for_balancer, for_others = PAGE.settings("Settings")
    configure(balancer, for_balancer)
    for host in others:
        configure(host, for_others.replace(ADDRESSES["web-1"], ADDRESSES[host.name]))
    on_balancer, on_others, put = PAGE.commands("Start")
    balancer.run(on_balancer)
    for host in others:
        host.run(on_others.replace("web-1", host.name))
    until(lambda: has_live(others[0], 2), "both web servers are alive")
    others[0].run(put)
    site, dashboard = re.findall(r"http://192.0.2.10:8080/[\w/]*", PAGE.section("Start"))
    page = (ROOT / "examples" / "site" / "index.html").read_text("utf-8").strip()
    assert others[0].fetched(site).strip() == page
    assert "<title>" in others[0].fetched(dashboard)

    ports = documented_ports()
    assert listening(balancer) == ports["balancer"] | ports["gateway"]
    units = {"dws-balancer": balancer, "dws-gateway": balancer}
    for host in others:
        until(lambda host=host: listening(host) == ports["web server"], f"{host.name} is where the page says")
        units[f"dws-webserver@{host.name}"] = host
    for unit, host in units.items():
        assert state(host, unit) == STEADY, host.run(f"journalctl -u {unit}")

    rebuild(balancer)
    until(lambda: has_live(others[0], 2), "both web servers follow the new catalog")
    balancer.run("dws bucket confirm /")
    assert others[0].fetched(site).strip() == page
    assert state(balancer, "dws-balancer") == STEADY

    operate(balancer, *others)
    restart_each([balancer, *others])
    assert others[1].fetched(site).strip() == page
