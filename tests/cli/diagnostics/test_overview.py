"""The owner's view of `dws status`."""

import re
from unittest.mock import Mock

import pytest

from dws.cli.diagnostics import doctor
from dws.cli.diagnostics.doctor import Inspection, Inspector, overview_text
from dws.doctor.contents import Sites
from dws.doctor.reports import DoctorReport
from dws.doctor.rules.findings import Diagnosis, notice, problem
from dws.protocol.messages import SpaceUse
from tests.doctor.rules.test_cluster import server, status
from tests.support.launcher.launch import launch
from tests.support.waiting import until


def report(problems=(), notices=()):
    return DoctorReport(Diagnosis(not problems, [*problems], [*notices]), 3, 10)


@pytest.mark.parametrize(
    ("sites", "checks", "expected"),
    [
        (Sites(["a.test"], 30, 5), report(), "37 files, 25 B\nsites     a.test\n"),
        (Sites([*"abcdefg"]), report(), "e and 2 more"),
        ("timed out", report(), "not counting deployed sites\nsites     unknown: timed out"),
        (Sites(), "timed out", "problems  unknown: timed out"),
        (Sites(), report(), "web-3  alive"),
        (Sites(), report(notices=[notice("no-alerts", "", "", "")]), "none; `dws doctor` has 1 notice"),
        (Sites(), report(notices=[notice("hosts-unchecked", "", "", "")]), "not everything was checked"),
        (Sites(), report([problem("", "\x1b", "is down", "start")]), "\\x1b: is down\n          next: start"),
        (Sites(), report([problem("", "", "", "")] * 12), "problems  2 more"),
    ],
)
def test_overview_shows_what_is_known_and_names_what_is_not(sites, checks, expected):
    assert expected in overview_text(status(files=7, file_bytes=20), Inspection(sites, checks), [])


@pytest.mark.parametrize(
    ("second", "free_bytes", "expected", "advises"),
    [
        ("alive", 69 << 30, "69.0 GiB left for files, with 2 copies of each", False),
        ("dead", 69 << 30, "69.0 GiB left for files; uploads fail, because each file needs 2 disks, and web-2"
            " is down", False),
        ("alive", 1, "1 B left for files", True),
    ],
)  # fmt: skip
def test_overview_advises_a_deletion_only_if_space_is_short(second, free_bytes, expected, advises):
    servers = (server(number, it, bytes_free=free_bytes) for number, it in ((1, "alive"), (2, second)))
    text = overview_text(status(*servers, space=SpaceUse(5, 500)), Inspection(Sites(), report()), [])
    assert expected in text and ("--erase" in text) == advises


def test_watch_inspects_again_when_a_node_changes_its_state(monkeypatch):
    monkeypatch.setattr(doctor, "fetch_quick_checks", Mock(side_effect=["first", "second"]))
    monkeypatch.setattr(doctor, "_INSPECT_EVERY_S", 1e9)
    before, after = (status(server(1, state), log="no quorum") for state in ("alive", "dead"))
    inspector = Inspector(Mock())
    assert inspector.latest(Mock(), before).report == "first"
    until(lambda: inspector.latest(Mock(), after).report == "second", "the second inspection")


@pytest.mark.slow
def test_status_counts_the_owners_files_and_names_a_host_that_is_down(tmp_path):
    (site := tmp_path / "site").mkdir()
    with launch(tmp_path, hosts=2) as cluster:
        for content in ("old", "new"):
            cluster.admin.put({"/data/a": content.encode()})
            for name in ("index.html", "same.html"):
                (site / name).write_text(content)
            cluster.command("deploy", site, "--to", "/shop")
        cluster.admin.add_domain("shop.test", to="/shop")
        assert "epoch 1" in cluster.command("status", "--details").stdout
        for env in ({}, cluster.laptop_environment):
            shown = cluster.command("status", env=env).stdout
            assert "3 files, 9 B\nsites     shop.test\n" in shown and "epoch" not in shown
        assert cluster.command("doctor", check=False).stdout.endswith(" 2 hosts\n")
        cluster.hosts[1].kill()
        shown = cluster.command("status", env=cluster.laptop_environment).stdout
        assert re.search(r"^(\S+) +unreachable .*^problem +\1: the host does not answer", shown, re.M | re.S)
