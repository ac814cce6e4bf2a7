"""Real hosts give back the disk space of purged files, without a command and while a site stays up."""

import os
import subprocess
from hashlib import sha256
from urllib.request import urlopen

import pytest

from dws.host.etcd import seats
from dws.protocol.limits import MIB
from tests.stores.interruptions import deleted_files
from tests.support.launcher.launch import launch
from tests.support.waiting import WITHIN_S, until

pytestmark = [pytest.mark.slow, pytest.mark.release, pytest.mark.timeout(1800)]
needs_etcd = pytest.mark.skipif(not seats.can_vote(), reason="there is no etcd (Debian: etcd-server)")


def disk_bytes(host):
    """Return the space of a host's files. `du` fails if a file vanishes meanwhile, but prints a total."""
    result = subprocess.run(["du", "-sB1", host.directory.path], capture_output=True, check=False)
    return int(result.stdout.split()[0])


def held_files(host):
    processes = [it for node in host.nodes().values() for it in (node, *node.children(recursive=True))]
    return [it for each in processes for it in deleted_files(each.pid) if str(host.directory.path) in it]


@pytest.mark.parametrize("hosts", [1, pytest.param(3, marks=needs_etcd)])
def test_space_of_100_000_purged_files_comes_back_within_ten_minutes(tmp_path, hosts):
    with launch(tmp_path, hosts=hosts) as cluster, cluster.client(timeout_s=WITHIN_S) as client:
        if hosts > 1:
            cluster.hosts[0].wait_until_highly_available()
        new = [disk_bytes(host) for host in cluster.hosts]
        site, cache = cluster.bucket(public=True), cluster.bucket()
        client.put({f"/{site}/index.html": b"home"})
        for start in range(0, 100_000, 1000):
            names = (f"/{cache}/{sha256(b'%d' % it).hexdigest()}" for it in range(start, start + 1000))
            client.put({name: os.urandom(1000) for name in names})
        assert cluster.status().space.metadata_bytes > 200 * MIB
        cluster.command("rm", "-r", f"/{cache}/", "-y")
        cluster.command("history", f"/{cache}/", "--purge", "-y")

        def is_back():
            for host in cluster.hosts:
                with urlopen(f"{host.url}/{site}/index.html", timeout=WITHIN_S) as response:
                    assert response.read() == b"home"
            growth = [disk_bytes(host) - before for host, before in zip(cluster.hosts, new, strict=True)]
            return max(growth) <= 64 * MIB and not any(map(held_files, cluster.hosts))

        until(is_back, "each host takes at most 64 MiB more than when it was new", within_s=600, every_s=1)
        assert not any(it.damaged for it in cluster.status().servers)
