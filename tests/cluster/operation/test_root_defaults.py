"""Clusters with keys that have no hosts get the same defaults for `/`: private, with history."""

from pathlib import Path

import pytest
import requests

import dws
from dws.supervisor.options import ClusterOptions
from dws.supervisor.supervisor import Supervisor
from dws.tenancy.records import bucket_page
from tests.support.launcher.launch import NodeCluster, launch
from tests.support.waiting import WITHIN_S, until
from tests.web.console.api_client import tree

pytestmark = pytest.mark.slow


def test_separate_nodes_close_the_folders_of_an_earlier_release_and_keep_domains(tmp_path: Path) -> None:
    with (
        launch(tmp_path, layout=NodeCluster, webservers=1, copies=1, keys=True) as cluster,
        requests.Session() as visitor,
    ):
        visitor.trust_env = False
        admin, url = cluster.admin, cluster.serve("gateway", "gateway")
        admin.put({"/www/a": b"a", "/backups/db.sql": b"dump"})
        admin.put({f"/{it}/index.html": b"home" for it in ("www", "blog")})
        admin.add_domain("www.test", to="/www")
        admin.remove([bucket_page("/")], with_config=True)
        assert visitor.get(f"{url}/backups/db.sql", timeout=WITHIN_S).status_code == 401
        flags = ("--name", "by-hand", "--port", 0, "--data", tmp_path / "by-hand")
        with cluster.spawn("serve", "webserver", *flags) as process:
            try:
                root = until(lambda: admin.bucket("/").settings, "the defaults are stored")
                cluster.wait_alive("by-hand")
            finally:
                process.terminate()
                process.communicate()
        assert (process.returncode, root.public, root.history_s) == (0, False, 604_800)
        assert visitor.get(f"{url}/a", timeout=WITHIN_S, headers={"Host": "www.test"}).status_code == 200
        for path in ("/backups/db.sql", "/blog/"):
            assert visitor.get(url + path, timeout=WITHIN_S).status_code == 401


@pytest.mark.parametrize("has_site", [False, True])
def test_local_cluster_with_keys_is_private_unless_it_starts_with_a_site(
    tmp_path: Path, has_site: bool
) -> None:
    site = tree(tmp_path / "site", {"index.html": b"a"})
    options = ClusterOptions(
        data=tmp_path / "data", webservers=2, port=0, http_port=None, keys=tmp_path / "keys",
        site=site if has_site else None,
    )  # fmt: skip
    with Supervisor(options) as cluster, cluster.client() as client:
        root = client.bucket("/").settings
        assert (root.public, root.history_s) == (has_site, 604_800)
        if not has_site:
            with pytest.raises(dws.Refused, match=r"^--site is refused, because / is private"):
                cluster._upload_site(site)
