"""A cluster goes on with what an earlier release has stored."""

from pathlib import Path

import pytest

from dws.errors import NotFound
from tests.stores.earlier_stores import ARCHIVES, DRAINED, PAGES, REMOVED, WEBSERVERS, unpack
from tests.support.launcher.launch import NodeCluster, launch

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda archive: archive.stem)
def test_a_cluster_starts_on_stores_of_an_earlier_release(tmp_path: Path, archive: Path) -> None:
    unpack(archive, tmp_path)
    with launch(tmp_path, layout=NodeCluster, webservers=0) as running:
        for name in (*WEBSERVERS, DRAINED):
            running.add(name)
        running.start(*WEBSERVERS, DRAINED)
        running.wait_alive(*WEBSERVERS)
        running.wait_state(DRAINED, "draining")
        running.check_all_stored(PAGES)
        with running.client() as client:
            assert [record.name for record in client.list()] == sorted(PAGES)
            with pytest.raises(NotFound):
                client.get(REMOVED)
            client.put({"/replaced": b"the third version"})
            client.resume(DRAINED)
        running.wait_alive(DRAINED)
        running.check_stored("/replaced", b"the third version")
