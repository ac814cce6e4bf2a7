"""`dws doctor` warns before the disks are full, and names the history that fills them."""

import pytest

from dws.doctor.rules.cluster import Observations, examine
from dws.doctor.rules.findings import ServerProbe
from dws.doctor.rules.space import history_finding, is_filled_by_history
from dws.protocol.limits import GIB, REFUSAL_MEMORY_S
from dws.protocol.messages import Status
from tests.balancer.desk import Desk, page
from tests.doctor.rules.test_cluster import server, status


@pytest.mark.parametrize("kept_bytes", [0, 3000])
@pytest.mark.parametrize(("free", "codes"), [(21, []), (19, ["disk-low"]), (1, ["disk-full", "no-room"])])
def test_lack_of_space_is_blamed_on_history_if_there_is_some(
    free: int, codes: list[str], kept_bytes: int
) -> None:
    seen = status(server(1, bytes_free=free, bytes_stored=100 - free), server(2), kept_bytes=kept_bytes)
    findings = examine(Observations(seen, seen))
    assert [it.code for it in findings] == codes
    assert all(it.next.startswith("purge history") == bool(kept_bytes) for it in findings)
    assert is_filled_by_history(seen) == bool(codes and kept_bytes)


@pytest.mark.parametrize(("servers", "effect"), [(1, "fail"), (2, "skip this server")])
def test_uploads_skip_a_full_server_only_if_another_takes_them(servers: int, effect: str) -> None:
    seen = status(*[server(1, bytes_free=1, bytes_stored=99), server(2)][:servers], copies=1)
    [finding] = [it for it in examine(Observations(seen, seen)) if it.code == "disk-full"]
    assert f"larger uploads {effect}; the cluster has " in finding.text


def test_history_finding_names_the_largest_buckets_and_never_suggests_purging_all() -> None:
    seen = status(kept_bytes=3000, bytes_visible=1000)
    finding = history_finding(seen, {"empty": 0, "shop": 500, "logs": 2500})
    assert "3,000 bytes" in finding.text and "logs (2,500 bytes), shop (500 bytes);" in finding.text
    assert "uploads to logs will be refused first" in finding.text
    assert "dws history /logs/ --purge" in finding.next
    assert "dws history NAME --purge" in history_finding(seen, {"/": 3000}).next


def codes_of(desk: Desk) -> list[str]:
    seen = desk.get(Status())
    return [it.code for it in examine(Observations(seen, seen, keyed=True))]


@pytest.mark.parametrize(
    ("beat", "codes"),
    [
        ({"inodes": 1000, "inodes_free": 100}, []),
        ({"inodes": 1000, "inodes_free": 99}, ["inodes-low"]),
        ({"growth_bytes_s": GIB / (8 * 86_400)}, []),
        ({"growth_bytes_s": GIB / (7 * 86_400)}, ["disk-filling"]),
        ({"refused_bytes": 5}, ["uploads-refused"]),
    ],
)
def test_doctor_reports_disk_problems_from_heartbeat_statistics(
    beat: dict[str, float], codes: list[str]
) -> None:
    desk = Desk("web-1", "web-2")
    desk.beat(desk.figures["web-1"], **beat)
    assert codes_of(desk) == codes


def test_refused_upload_is_a_problem_until_it_would_fit() -> None:
    desk = Desk("web-1", "web-2")
    desk.beat(desk.figures["web-1"], bytes_free=100)
    assert codes_of(desk) == []
    assert desk.reserve(1, page("/a", bytes(200))).code == "full"
    assert codes_of(desk) == ["uploads-refused"]
    assert not desk.balancer.placement.refused_bytes(desk.now + REFUSAL_MEMORY_S)
    desk.beat(desk.figures["web-1"])
    assert codes_of(desk) == []


@pytest.mark.parametrize(
    ("free_gib", "size_gib", "is_low"), [(1, 20, True), (3, 20, False), (9, 900, False), (0, 0, False)]
)
def test_disk_that_other_files_have_nearly_filled_is_reported(free_gib, size_gib, is_low):
    probe = ServerProbe(counters={"disk free bytes": free_gib * GIB, "disk size bytes": size_gib * GIB})
    seen = status(server(1), server(2))
    assert [it.code for it in examine(Observations(seen, seen, {1: probe}))] == ["disk-low"] * is_low
