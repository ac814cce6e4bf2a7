"""`dws doctor` warns before the disks are full, and names the history that fills them."""

import pytest

from dws.diagnostics.doctor import Observations, examine
from dws.diagnostics.doctor_space import history_finding, is_filled_by_history
from tests.diagnostics.test_doctor import server, status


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


def test_history_finding_names_the_largest_buckets_and_never_suggests_purging_all() -> None:
    seen = status(kept_bytes=3000, bytes_visible=1000)
    finding = history_finding(seen, {"empty": 0, "shop": 500, "logs": 2500})
    assert "3,000 bytes" in finding.text and finding.text.endswith("logs (2,500 bytes), shop (500 bytes)")
    assert "dws history /logs/ --purge" in finding.next
    assert "dws history NAME --purge" in history_finding(seen, {"/": 3000}).next
