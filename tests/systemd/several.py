"""Steps and questions for a cluster of several hosts with dws.service."""

import json
import shutil

import pytest

from tests.support.waiting import until
from tests.systemd.hosts import Host
from tests.systemd.pages import Page

PAGE = Page("operations/high-availability.md")
_SURVIVES = "The cluster survives the failure of any one host."
#: What Debian's package does besides bringing files and starting its service.
ETCDS_PACKAGE = """
id etcd || useradd --system --home-dir /var/lib/etcd etcd
install -d -m 700 -o etcd /var/lib/etcd /etc/default
"""

needs_etcd = pytest.mark.skipif(
    not shutil.which("etcdctl"), reason="there is no etcd (Debian: etcd-server, etcd-client)"
)


def join(member: Host, new: Host) -> None:
    new.run(f"/opt/dws/bin/dws setup --join {member.run('dws host invite 2>/dev/null')}")


def poll(condition, what: str):
    """Wait with long pauses, for a condition that takes seconds and whose check starts processes."""
    return until(condition, what, every_s=2)


def wait_until_redundant(host: Host) -> None:
    poll(lambda: _SURVIVES in host.attempt("dws host ls").stdout, "the cluster survives the loss of any host")


def leader(host: Host) -> str:
    return next(it["name"] for it in json.loads(host.run("dws host ls --json"))["hosts"] if it["is_leader"])
