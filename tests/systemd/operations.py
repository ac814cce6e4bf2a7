"""The pages on monitoring, backup and maintenance, followed on three hosts with a service for each node.

A third web server runs beside the balancer; every host finds the balancer by a name.
"""

import json
import re
from datetime import UTC, datetime
from typing import Any

from tests.systemd.hosts import Host
from tests.systemd.pages import Page, configure
from tests.systemd.several import poll

PAGE = Page("operations/maintenance.md")
MONITORING = Page("operations/monitoring.md")
NAME = "balancer.example.org"
NEW_SERVER = "dws-webserver@web-3"


def is_healthy(host: Host) -> bool:
    return host.attempt(MONITORING.commands("Check the cluster's health")[0]).returncode == 0


def servers(host: Host) -> list[dict[str, Any]]:
    """Return the web servers, or none while the balancer does not answer."""
    done = host.attempt("dws status --json 2>/dev/null")
    return [] if done.returncode else json.loads(done.stdout)["servers"]


def has_live(host: Host, count: int) -> bool:
    return [server["state"] for server in servers(host)].count("alive") == count


def operate(balancer: Host, first: Host, second: Host) -> None:
    poll(lambda: is_healthy(first), "all is well to begin with")
    back_up_and_restore(first)
    restart(first, second)
    add_one(balancer)
    take_away(first, second)
    lose_a_disk(second)
    move_the_balancer([balancer, first, second], first)


def back_up_and_restore(host: Host) -> None:
    before = host.run("dws ls /docs")
    assert before.strip()
    host.run("dws backup /srv/backup --keep 30")
    host.run("dws rm -r --yes /docs")
    host.run("dws restore /srv/backup")
    assert host.run("dws ls /docs") == before
    host.run("echo changed > start.html; dws put start.html --to /docs")
    host.run(f"dws restore /srv/backup /docs --at {datetime.now(UTC):%Y-%m-%d} --overwrite")
    assert "changed" not in host.run("dws get /docs/start.html -o -")


def restart(host: Host, other: Host) -> None:
    host.run(PAGE.commands("Restart a host")[0].replace("dws-1", host.name))
    host.run(f"systemctl restart dws-webserver@{host.name}")
    poll(lambda: is_healthy(other), f"{host.name} is back")


def add_one(host: Host) -> None:
    host.run(f"systemctl enable --now {NEW_SERVER}")
    poll(lambda: has_live(host, 3), "the new server is alive")
    # It ends when old copies were dropped, a minute after the last change.
    host.run(PAGE.commands("Add a disk")[1].strip() + " --no-wait")
    poll(lambda: all(server["pages"] for server in servers(host)), "it gets old pages")


def take_away(host: Host, other: Host) -> None:
    drain, forget = "".join(PAGE.commands("Remove a disk")).replace("dws-1-disk2", host.name).splitlines()
    other.run(drain)
    host.run(f"systemctl disable --now dws-webserver@{host.name}")
    poll(lambda: other.attempt(forget).returncode == 0, f"{host.name} is forgotten")
    poll(lambda: is_healthy(other), "nobody misses it")


def lose_a_disk(host: Host) -> None:
    unit = f"dws-webserver@{host.name}"
    host.run(f"systemctl stop {unit}; rm -r /var/lib/dws/webserver/{host.name}; systemctl start {unit}")
    forget = re.compile(r"dws node forget \S+ --number \d+")
    poll(lambda: has_live(host, 2), "it has joined as a new server")
    told = poll(lambda: forget.search(host.attempt("dws doctor").stdout), "advice to forget the dead one")
    host.run(told[0])
    poll(lambda: is_healthy(host), "every page has its copies again")


def move_the_balancer(hosts: list[Host], to: Host) -> None:
    """First by the settings, which get a name; then by that name."""
    for host in hosts:
        host.run(f"echo '192.0.2.10 {NAME}' >> /etc/hosts")
        configure(host, f'balancer = "tcp://{NAME}:5600"')
        host.run("systemctl restart 'dws-*'")
    poll(lambda: is_healthy(to), "all find the balancer by its name")
    old = hosts[0]
    old.run("systemctl disable --now dws-balancer; tar -C / -cf wheels/balancer.tar var/lib/dws/balancer")
    to.run("tar -C / -xf wheels/balancer.tar; systemctl enable --now dws-balancer")
    for host in hosts:
        host.run(f"echo '192.0.2.11 {NAME}' > /etc/hosts")
    poll(lambda: is_healthy(to), "all have followed it")


def restart_each(hosts: list[Host]) -> None:
    for host in reversed(hosts):
        host.run("systemctl restart 'dws*'")
        poll(lambda host=host: is_healthy(host), f"all is well after {host.name}'s restart")
