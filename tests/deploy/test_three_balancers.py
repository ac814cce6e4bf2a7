"""docs/operations/high-availability.md, followed word for word on three hosts, any of which may die.

Only apt is left out; what Debian's package does besides bringing files is done here.
"""

import re
import shutil
from contextlib import closing

import pytest

from tests.deploy.hosts import Host, Hosts
from tests.deploy.installing import copy_keys, install
from tests.deploy.pages import configure
from tests.deploy.several import PAGE, balancers, healthy, set_up, set_up_etcd, start, store_and_fetch
from tests.waiting import until

ADDRESSES = {"web-1": "192.0.2.11", "web-2": "192.0.2.12", "web-3": "192.0.2.13"}


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.skipif(not shutil.which("etcdctl"), reason="there is no etcd (Debian: etcd-server, etcd-client)")
def test_three_hosts_any_of_which_may_die(hosts: Hosts) -> None:
    first, *others = hosts.values()
    set_up([first, *others])
    for host in hosts.values():
        store_and_fetch(host, f"from-{host.name}")

    first.close()
    for host in others:
        store_and_fetch(host, f"without-{first.name}-from-{host.name}")

    with closing(first):
        replace_lost_host(first, others[0])
        check_recoveries(hosts)


def check_recoveries(hosts: Hosts) -> None:
    first = hosts["web-1"]
    until(lambda: sorted(balancers(first).values()).count("following") == 2, "the new host can lead")
    store_and_fetch(first, "from-the-new-host")

    lose_etcds_data(hosts)
    for host in hosts.values():
        assert host.run("dws get /from-the-new-host -o -").strip() == "from-the-new-host"
        store_and_fetch(host, f"after-etcd-from-{host.name}")

    have_one_and_several_again(hosts)
    for host in hosts.values():
        store_and_fetch(host, f"several-again-from-{host.name}")


def replace_lost_host(lost: Host, other: Host) -> None:
    """By one with its name and address, and nothing on its disk."""
    lost.__enter__()
    install(lost, is_first=False)
    copy_keys(other, lost)
    show, remove, add = PAGE.commands("Replace a lost host")[0].splitlines()
    [member] = [
        line.partition(",")[0] for line in other.run(show).splitlines() if ADDRESSES[lost.name] in line
    ]
    other.run(remove.replace(remove.split()[-1], member))
    said = other.run(add.replace("dws-4", "dws-1").replace("192.0.2.14", ADDRESSES[lost.name]))
    cluster = re.findall('^ETCD_INITIAL_CLUSTER="(.*)"', said, re.M)[0]
    set_up_etcd(lost, ETCD_INITIAL_CLUSTER=cluster, ETCD_INITIAL_CLUSTER_STATE="existing")
    until(lambda: healthy(other) == 3, "the new member is healthy")
    start(lost)


def lose_etcds_data(hosts: Hosts) -> None:
    for host in hosts.values():
        host.run("systemctl kill --signal=KILL etcd; systemctl stop etcd")
        set_up_etcd(host, ETCD_INITIAL_CLUSTER_STATE="new")
    refuses = "etcd has no log any more, but this catalog has applied (\\d+) entries"
    found = {
        name: until(
            lambda host=host: re.findall(refuses, host.run("journalctl -u dws-balancer")), f"{name} refuses"
        )
        for name, host in hosts.items()
    }
    for host in hosts.values():
        host.run("systemctl stop dws-balancer")
    newest = hosts[max(found, key=lambda name: int(found[name][-1]))]
    alone = PAGE.commands("Recover from lost etcd data")[0]
    newest.run(f"cat > alone <<'END'\n{alone}END\nsystemd-run --unit=alone -E HOME=/root sh -e /root/alone")
    until(lambda: "balancer at " in newest.run("journalctl -u alone"), "it is the only balancer")
    newest.run("systemctl kill --signal=INT alone")
    until(lambda: newest.attempt("systemctl is-active alone").returncode != 0, "it ends")
    begin_log(newest, hosts, "dws-2")


def have_one_and_several_again(hosts: Hosts) -> None:
    states = until(lambda: balancers(hosts["web-1"]), "a balancer leads")
    leads = next(hosts[name] for name, state in states.items() if state == "leading")
    for host in hosts.values():
        if host is not leads:
            host.run(PAGE.commands("Back to one balancer")[0])
    configure(leads, '[serve.balancer]\npeers = "none"')
    leads.run("systemctl restart dws-balancer")
    for host in hosts.values():
        store_and_fetch(host, f"one-balancer-from-{host.name}")
    begin_log(leads, hosts, "dws-3")


def begin_log(first: Host, hosts: Hosts, prefix: str) -> None:
    """With this balancer's catalog, which the others copy."""
    peers = re.findall("^peers = .*$", PAGE.settings("Settings")[0], re.M)[0]
    for host in (first, *(host for host in hosts.values() if host is not first)):
        configure(host, f'[serve.balancer]\n{peers[:-1]}/{prefix}"')
        host.run("systemctl enable dws-balancer && systemctl restart dws-balancer")
        until(lambda host=host: balancers(host), "a balancer leads")
    until(lambda: sorted(balancers(first).values()).count("following") == 2, "the others can lead")
