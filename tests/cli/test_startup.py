"""Imports take most of a short command's time, so a command must not load what it does not use."""

import re

import pytest

from tests.support.launcher.commands import finish
from tests.support.launcher.transports import both_transports

#: Modules and packages that a listing has no use for.
UNUSED = """
    asyncio cryptography ctypes lmdb mimetypes psutil rich
    dws.access dws.backup dws.balancer dws.bulk dws.deploy dws.doctor dws.sdk.all_calls dws.stores.interface
    dws.tenancy dws.web
"""
ONLY_FOR_THE_TUNNEL = "encodings.idna hashlib http shutil ssl tempfile websockets"


@pytest.mark.slow
@both_transports
def test_ls_loads_only_what_a_listing_needs(shared_cluster, uses_tunnel):
    name = f"/{shared_cluster.bucket()}/a.txt"
    shared_cluster.admin.put({name: b"a"})
    result = finish(shared_cluster.spawn("ls", name, env={"PYTHONVERBOSE": "1"}))
    assert result.stdout.split() == [name]
    # The modules before `site` are those of the environment.
    loaded = set(re.findall(r"^import '(\S+)'", result.stderr.partition("import 'site'")[2], re.MULTILINE))
    assert "dws.sdk.client" in loaded
    assert not loaded & {*UNUSED.split(), *(() if uses_tunnel else ONLY_FOR_THE_TUNNEL.split())}


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 2])
def test_put_does_not_load_the_calls_that_manage_a_cluster(shared_cluster, tmp_path, count):
    for number in range(count):
        (tmp_path / f"{number}.txt").write_text("a")
    folder = f"/{shared_cluster.bucket()}/"
    result = finish(shared_cluster.spawn("put", str(tmp_path), "--to", folder, env={"PYTHONVERBOSE": "1"}))
    assert result.stdout.startswith(f"stored {count} file")
    assert "import 'dws.bulk.review'" in result.stderr and "import 'dws.sdk.all_calls'" not in result.stderr
