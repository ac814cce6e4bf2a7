"""Where a gateway has led a visitor, links lead on as they would at the gateway."""

from pathlib import Path
from urllib.parse import urljoin
from urllib.request import ProxyHandler, build_opener

import pytest

from tests.http.real_cluster import RealCluster

pytest.importorskip("werkzeug")


def test_folders_are_listed_where_the_visit_stands(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DWS_LISTINGS", "yes")
    follow = build_opener(ProxyHandler({}))
    with RealCluster(tmp_path / "data", webservers=2, site=None) as cluster, cluster.client() as client:
        client.put({"/start.html": b'<a href="files/">all files</a>', "/files/a.txt": b"a"})
        with follow.open(f"{cluster.gateway}/start.html", timeout=30) as page:
            stands = page.url
        assert not stands.startswith(cluster.gateway)
        with follow.open(urljoin(stands, "files/"), timeout=30) as folder:
            assert 'href="./a.txt"' in folder.read().decode()
