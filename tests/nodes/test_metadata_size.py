"""A web server measures the disk space of dws's own files."""

import pytest

from dws.host.directory import HostDirectory
from dws.nodes.webserver import MetadataSize
from dws.protocol.limits import MIB
from dws.runtime.files.store_directory import allocate


@pytest.mark.parametrize(("disk", "size_mib"), [("webserver", 5), ("disk-2", 2)])
def test_only_the_first_disk_of_a_host_counts_its_catalog_and_etcd(tmp_path, disk, size_mib):
    host = HostDirectory(tmp_path)
    own = (tmp_path / disk / name for name in ("store.mdb", "reserve", "segments/00000000"))
    for file in (*own, host.balancer / "archive/snapshot", host.catalog_copy / "a", host.etcd / "seat/db"):
        file.parent.mkdir(parents=True, exist_ok=True)
        allocate(file, MIB)
    assert MetadataSize(tmp_path / disk).size_bytes(-1.0) // MIB == size_mib
