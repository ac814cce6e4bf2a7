"""The checks of the files that are stored at an app's prefix, on a real cluster."""

import pytest
from msgspec.structs import replace

from dws import Site
from dws.doctor.tenancy_survey import check_app_buckets, check_reservations, hidden_pages
from dws.protocol.names import reservation_name
from tests.support.app_processes import app
from tests.support.launcher.cluster import new_name

pytestmark = pytest.mark.slow


def test_files_beside_a_root_app_are_published_until_a_release_hides_them(shared_cluster, tmp_path):
    client, name = shared_cluster.admin, new_name()
    root, host = f"/{name}/", f"{name}.test"
    status = replace(client.status(), apps=[app(prefix=root)])

    def texts():
        return [it.text for it in check_app_buckets(client, status, client.internal.config())]

    client.create_bucket(name)
    client.put({f"{root}static/{number}.css": b"" for number in range(20)})
    assert hidden_pages(client, status, {}) == {root: f"{root}static/0.css"}
    client.add_domain(host, to=root)
    assert hidden_pages(client, status, {}) == {} and texts() == []

    client.put({f"{root}uploads/salaries.csv": b"confidential"})
    [text] = texts()
    assert "such as /uploads/salaries.csv" in text

    client.put({reservation_name(root): b""})
    [absent] = (it for it in check_reservations(client, client.status()) if it.where == root)
    client.remove([reservation_name(root)])
    assert "hidden" not in absent.text

    (tmp_path / "about.html").write_bytes(b"about")
    Site(client, root).deploy(tmp_path)
    assert texts() == []
