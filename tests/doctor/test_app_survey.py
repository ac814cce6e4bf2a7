"""The checks of the files that are stored at an app's prefix, on a real cluster."""

import pytest
from msgspec.structs import replace

from dws import Site
from dws.doctor.tenancy_survey import check_app_buckets, check_reservations, hidden_pages
from dws.protocol.names import reservation_name
from tests.access.upstream import BACKEND, running_upstream
from tests.support.app_processes import app
from tests.support.launcher.cluster import new_name
from tests.support.waiting import until
from tests.web.sites.client import ask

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
    assert "hides private files" in absent.text and f"`dws proxy add {host} UPSTREAM`" in absent.next

    (tmp_path / "about.html").write_bytes(b"about")
    Site(client, root).deploy(tmp_path)
    assert texts() == []


def test_reserved_root_hides_private_files_behind_a_proxy_until_it_is_released(shared_cluster):
    client, name = shared_cluster.admin, new_name()
    host, marker = f"{name}.test", reservation_name(f"/{name}/")

    def body():
        return ask(f"{shared_cluster.gateway}/pay.csv", Host=host).body

    client.create_bucket(name)
    client.add_domain(host, to=f"/{name}/")
    client.put({marker: b"", f"/{name}/pay.csv": b"confidential"})
    until(lambda: body() != b"confidential", "the gateway to learn of the reservation")
    with running_upstream() as upstream:
        client.add_proxy(host, [upstream])
        assert body() == BACKEND
        refused = shared_cluster.command("rm", marker, check=False)
        assert refused.exit_code and "would publish private files" in refused.stderr
        shared_cluster.command("rm", marker, "--allow-public")
        until(lambda: body() == b"confidential", "the release of the prefix")
