"""Hosts with a service for each node convert to dws.service in place."""

import json
import re

import pytest

from tests.support.waiting import until
from tests.systemd.hosts import Host, Hosts
from tests.systemd.installing import PAGE as INSTALLING
from tests.systemd.installing import give_keys, install_units
from tests.systemd.pages import configure
from tests.systemd.several import ETCDS_PACKAGE, PAGE, needs_etcd, wait_until_redundant

ADDRESSES = {"one": "192.0.2.11", "two": "192.0.2.12", "three": "192.0.2.13"}
[CONVERT] = INSTALLING.commands("Convert to one service")

pytestmark = [pytest.mark.slow, pytest.mark.release, pytest.mark.timeout(1800), needs_etcd]


def identity(host: Host) -> object:
    """Return what a conversion must keep."""
    status = json.loads(host.run("dws status --json"))
    servers = [(it["number"], it["name"], it["endpoint"]) for it in status["servers"]]
    keys = host.run("grep -v '^# dws-checksum ' /etc/dws/keys")
    return status["cluster"], status["copies"], servers, keys, host.run("dws get /page -o -")


def listeners(host: Host) -> set[str]:
    return {line.split()[3] for line in host.run("ss -Hltn").splitlines()}


def convert(host: Host, before: object, old_listeners: set[str]) -> None:
    print(host.run(CONVERT))
    assert identity(host) == before
    assert listeners(host) ^ old_listeners == {f"{host.address}:5603"}
    assert host.run("cd /etc/systemd/system/multi-user.target.wants; ls dws*") == "dws.service\n"


def wait_for_web_servers(host: Host, count: int) -> None:
    def alive() -> int:
        status = json.loads(host.attempt("dws status --json 2>/dev/null").stdout or "{}")
        return sum(server["state"] == "alive" for server in status.get("servers", ()))

    until(lambda: alive() == count, f"{count} web servers are alive")


def install_separate_nodes(first: Host, second: Host) -> None:
    """Follow the manual, but give the balancer's host a web server too."""
    for host in (first, second):
        install_units(host)
    give_keys(first, [second])
    for_balancer, for_others = INSTALLING.settings("Settings")
    configure(first, for_balancer.replace("192.0.2.10", first.address))
    configure(second, for_others.replace("192.0.2.11", second.address).replace("192.0.2.10", first.address))
    configure(first, '[serve.webserver]\nhttp_port = -1\n[serve.gateway]\nmode = "proxy"')
    start_balancer, start_web_server, _ = INSTALLING.commands("Start")
    first.run(start_balancer + start_web_server)
    second.run(start_web_server.replace("web-1", "web-2"))
    wait_for_web_servers(first, 2)
    first.run("echo text | dws put - --to /page")
    until(lambda: f"{second.address}:8081" in listeners(second), "the second host serves HTTP")


def add_web_server_and_s3(host: Host) -> None:
    [drop_in] = INSTALLING.files("Use several disks and cores", "ini")
    host.run("sed 's/= 5610/= 5620/; s/= 5611/= 5621/' /etc/dws/dws.toml > /etc/dws/web-3.toml")
    file = "/etc/systemd/system/dws-webserver@web-3.service.d/override.conf"
    host.run(f"install -D -m 644 /dev/stdin {file} <<'END'\n{drop_in}END")
    host.run("systemctl enable --now dws-webserver@web-3 dws-s3")
    until(lambda: host.run("dws status --json").count('"web-3"'), "the web server has joined")
    until(lambda: f"{host.address}:9000" in listeners(host), "the S3 gateway listens")


def convert_two_hosts(first: Host, second: Host) -> None:
    assert "with a balancer first" in second.attempt(CONVERT).stdout
    first.run("systemctl set-property dws-gateway TasksMax=999")
    assert "TasksMax=999" in first.attempt(CONVERT).stdout
    first.run("rm -r /etc/systemd/system.control; systemctl daemon-reload")
    before, old_listeners = identity(first), listeners(first)
    for verb in ("stop", "disable", "enable"):
        first.kill_after(verb, CONVERT)
    convert(first, before, old_listeners)
    convert(second, before, listeners(second))


def test_separate_services_convert_and_then_grow_by_invitation(hosts: Hosts) -> None:
    first, second, third = hosts.values()
    install_separate_nodes(first, second)
    assert CONVERT.strip() in first.attempt("dws setup").stdout
    add_web_server_and_s3(first)
    convert_two_hosts(first, second)

    command = f"/opt/dws/bin/dws setup --join {second.run('dws host invite 2>/dev/null')}"
    for verb in ("daemon-reload", "enable"):
        third.kill_after(verb, command)
    third.run(command)
    wait_until_redundant(third)


def test_commands_for_separate_services_restart_the_one_service(hosts: Hosts) -> None:
    first, *_ = hosts.values()
    first.run("/opt/dws/bin/dws setup; echo text | dws put - --to /page")
    assert "Start etcd first" in first.attempt(INSTALLING.commands("Use your own etcd")[0]).stdout
    for restart in ("systemctl restart dws-gateway", "systemctl restart 'dws-*'"):
        old = first.run("systemctl show --value -p MainPID dws")
        first.run(f"{restart}\ndws get /page -o - --timeout 60")
        assert first.run("systemctl show --value -p MainPID dws") != old
    assert "serve gateway" not in first.run("ps -o args --ppid 1")


def start_etcd(host: Host) -> None:
    members = ",".join(f"{name}=http://{address}:2380" for name, address in ADDRESSES.items())
    clients, peers = (f"http://{host.address}:{port}" for port in (2379, 2380))
    own = {
        "LISTEN_CLIENT_URLS": clients, "ADVERTISE_CLIENT_URLS": clients, "LISTEN_PEER_URLS": peers,
        "INITIAL_ADVERTISE_PEER_URLS": peers, "INITIAL_CLUSTER": members,
    }  # fmt: skip
    text = INSTALLING.files("Use your own etcd")[0] + "".join(
        f"ETCD_{name}={it}\n" for name, it in own.items()
    )
    host.run(f"{ETCDS_PACKAGE}cat > /etc/default/etcd <<'END'\n{text}END\nsystemctl start --no-block etcd")


def test_hosts_with_the_operators_etcd_convert_one_by_one(hosts: Hosts) -> None:
    first, second, third = hosts.values()
    peers = INSTALLING.commands("Use your own etcd")[0].split()[-1]
    balancers = ",".join(f"tcp://{host.address}:5600" for host in hosts.values())
    for host in hosts.values():
        install_units(host)
        start_etcd(host)
    give_keys(first, [second, third])
    for host in hosts.values():
        configure(host, f'balancer = "{balancers}"\nkeys = "/etc/dws/keys"\n[serve]\nbind = "{host.address}"')
        configure(host, f'[serve.balancer]\npeers = "{peers}"')
        host.run(f"systemctl enable --now dws-balancer dws-gateway dws-webserver@web-{host.name}")
    wait_for_web_servers(first, 3)
    first.run("echo text | dws put - --to /page")
    before = identity(first)
    for host in hosts.values():
        convert(host, before, listeners(host))
    wait_until_redundant(first)

    for host in hosts.values():
        host.run("systemctl kill --signal=KILL etcd; systemctl stop etcd; rm -r /var/lib/etcd/default")
    for host in hosts.values():
        start_etcd(host)
    recover_from_lost_etcd_data([first, second, third])


def recover_from_lost_etcd_data(hosts: list[Host]) -> None:
    def applied_entries(host: Host) -> int:
        pattern = r"this catalog has applied (\d+) entries"
        return int(until(lambda: re.findall(pattern, host.run("journalctl -u dws")), "a refusal")[-1])

    newest = max(hosts, key=applied_entries)
    newest.run(PAGE.commands("Recover from a lost majority")[0].replace(" recover ", " recover --yes "))
    until(lambda: newest.attempt("dws bucket confirm /").returncode == 0, "the folders are confirmed")
    wait_until_redundant(newest)
    assert {host.run("dws get /page -o -") for host in hosts} == {"text\n"}
