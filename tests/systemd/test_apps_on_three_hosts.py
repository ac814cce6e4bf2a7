"""docs/guides/apps.md, followed on three hosts: a Django project and the guestbook, beside the site's pages.

A browser clicks through all of it while the leader's host is switched off and on again, and the next one
loses its power. It comes to a gateway on a fourth host that stays on, in place of an address that moves.

The guestbook keeps its entries in the cluster. The polls are in SQLite, in a directory of this machine that
all three hosts share. It stands for a database server, which is no part of dws either.
"""

import json
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.systemd.hosts import Host, Hosts
from tests.systemd.pages import ROOT, Page
from tests.systemd.several import join, leader, needs_etcd, poll, wait_until_redundant
from tests.systemd.visitor import Visitor

PAGE = Page("guides/apps.md")
SERVICE = "Run an app with systemd"
ADDRESSES = {"front": "192.0.2.10", "web-1": "192.0.2.11", "web-2": "192.0.2.12", "web-3": "192.0.2.13"}
HAVE_DISKS = True
GUESTBOOK = ROOT / "examples" / "guestbook"
POLLS = ROOT / "tests" / "apps" / "polls_site"
#: The guestbook has no more entries, the newest.
KEPT = 500


def set_up(first: Host, others: list[Host], front: Host) -> None:
    """The front host joins last, so it gets no vote. Its gateway is the visitor's."""
    first.run("/opt/dws/bin/dws setup --no-private-by-default")
    for host in others:
        join(first, host)
    wait_until_redundant(first)
    front.run(f"mkdir /etc/dws; echo DWS_HTTP_BIND={front.address} > /etc/dws/dws.env")
    join(first, front)


def add_apps(hosts: list[Host]) -> None:
    first = hosts[0]
    need, _, _ = PAGE.commands(SERVICE)
    for host in hosts:
        assert host.disk
        shutil.copytree(GUESTBOOK, host.disk / "srv" / "guestbook")
        shutil.copytree(POLLS, host.disk / "srv" / "polls")
        host.run(need)
    first.run("/opt/dws/bin/pip install django")
    first.run("dws put /opt/dws/share/dws/site && dws put /srv/guestbook/site --to /")

    of_project = "cd /srv/polls; export PATH=/opt/dws/bin:$PATH"
    # The visitor uses no domain, so the root of its site is /.
    static, _ = PAGE.commands("Django")[0].replace("/shop/", "/").split("dws serve app")
    first.run(f"{of_project}\n{static}")
    shared = "install -d -o dws /mnt/shared/polls; export POLLS_DATA=/mnt/shared/polls"
    first.run(f"{of_project}; {shared}; for command in migrate 'loaddata lunch'; do"
              " runuser -u dws -- python manage.py $command; done")  # fmt: skip
    for host in hosts:
        serve(host, "guestbook", "guestbook:app --at /guestbook")
        [more] = PAGE.files(SERVICE, "ini")
        unit = "/etc/systemd/system/dws-app@polls.service.d"
        host.run(f"mkdir -p {unit}; cat > {unit}/override.conf <<'END'\n{more}END\nsystemctl daemon-reload")
        serve(host, "polls", "mysite.wsgi --at /", "POLLS_DATA=/mnt/shared/polls\n")


def serve(host: Host, name: str, app: str, variables: str = "") -> None:
    _, settings, start = PAGE.commands(SERVICE)
    own = settings.replace("shop:app --at /shop --workers 4", f"{app} --workers 2").replace("shop", name)
    host.run(f"cat > /etc/dws/apps/{name}.env <<'END'\n{own}{variables}END")
    host.run(start.replace("shop", name))


def is_whole(host: Host) -> bool:
    """Whether all that runs on three hosts does. Of apps those that died are still listed for a while."""
    said = host.attempt("dws doctor >/dev/null && dws status --json --timeout 5 2>/dev/null")
    return (
        not said.returncode and [app["state"] for app in json.loads(said.stdout)["apps"]].count("alive") == 12
    )


def interrupt(host: Host, stop: Callable[[Host], None], visitor: Visitor, other: Host) -> None:
    with visitor.at_full_speed():
        visitor.goes_on(1)
        stop(host)
        visitor.goes_on(3)
    host.__enter__()
    poll(lambda: is_whole(other), f"{host.name} is back")


def check(visitor: Visitor, host: Host) -> None:
    """All that was acknowledged is there once, the newest first. The visitor itself has counted its votes."""
    entries = [entry["text"] for entry in json.loads(host.run("dws get /guestbook/entries.json -o -"))]
    sure = [text for text in entries if text not in visitor.unsure]
    assert len(sure) == len(visitor.signed) or len(entries) == KEPT
    assert sure == visitor.signed[::-1][: len(sure)]
    # What was sent to a host at the moment when it lost its power may be there or not, but not twice.
    assert len(set(entries)) == len(entries)


@pytest.mark.slow
@pytest.mark.timeout(1800)
@needs_etcd
@pytest.mark.release
def test_apps_stay_available_when_the_leaders_host_goes_down(hosts: Hosts, tmp_path: Path) -> None:
    front, *others = hosts.values()
    set_up(others[0], others[1:], front)
    add_apps(others)
    poll(lambda: is_whole(front), "all processes of both apps are there")

    visitor = Visitor(f"http://{front.address}:8080")
    with visitor.visiting(front.net, tmp_path):
        interrupt(hosts[leader(front)], Host.switch_off, visitor, front)
        assert not visitor.unsure
        interrupt(hosts[leader(front)], Host.close, visitor, front)
    print(f"{visitor.rounds} rounds; what may have failed: {visitor.unsure}")
    check(visitor, front)
