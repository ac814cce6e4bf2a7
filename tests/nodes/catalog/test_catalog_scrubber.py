"""When a catalog is checked, and what the check finds beside a running store."""

import time
from concurrent.futures import Future
from contextlib import closing
from unittest.mock import Mock

import pytest

from dws.catalog.disk.archive import Archive
from dws.catalog.disk.catalog_file import UNREADABLE
from dws.catalog.disk.catalog_store import LmdbCatalogStore
from dws.catalog.disk.checks import archive_problem
from dws.catalog.tables import DamagedCatalog
from dws.nodes.catalog.scrubber import ArchiveUpkeep, CatalogScrubber
from dws.protocol.config import Config
from dws.stores.check_schedule import CheckSchedule
from tests.catalog.disk.decisions import decision, record
from tests.support.waiting import until


@pytest.mark.parametrize(
    ("config", "is_checked", "now", "begins"),
    [
        (Config(), True, 86_399, False),
        (Config(), True, 86_400, True),
        (Config(), False, 59, False),
        (Config(), False, 60, True),
        (Config(scrub_bytes_s=0), True, 1e9, False),
    ],
)
def test_first_scrub_depends_on_the_settings_and_the_check_at_the_start(config, is_checked, now, begins):
    assert CheckSchedule(config, 0, is_checked=is_checked).begins(now) is begins


def test_request_needs_a_later_check_that_passes():
    schedule = CheckSchedule(Config(), 0, is_checked=True)
    assert schedule.begins(0, needs_snapshot=True)
    schedule.request()
    assert not schedule.ended(2, 2, has_passed=True)
    assert not schedule.begins(41) and schedule.begins(42)
    assert not schedule.ended(43, 1, has_passed=False)
    schedule.hurry()
    assert schedule.begins(43) and schedule.ended(45, 2, has_passed=True)
    assert not schedule.begins(1_000)


def test_scrubber_renews_a_damaged_archive_and_keeps_it_if_the_catalog_is_damaged(tmp_path, caplog):
    def check():
        schedule.request()
        schedule.hurry()
        until(lambda: scrubber.poll(time.monotonic()), "the check has passed")

    schedule = CheckSchedule(Config(), time.monotonic(), is_checked=True)
    with (
        closing(LmdbCatalogStore(tmp_path)) as store,
        closing(scrubber := CatalogScrubber(tmp_path, schedule, ArchiveUpkeep(store))),
    ):
        store.commit([decision(1, [record("/invoice")])], store.head.epoch)
        check()
        Archive(tmp_path).snapshot.write_bytes(b"damaged")
        check()
        assert not archive_problem(tmp_path) and caplog.text.count("was written again") == 1
        with (tmp_path / "catalog.mdb").open("r+b") as file:
            content = file.read().replace(b"/invoice", b"/invoicd")
            file.seek(0)
            file.write(content)
        with pytest.raises(DamagedCatalog):
            check()
        assert not archive_problem(tmp_path)


def test_read_errors_count_as_damage_only_after_ten_minutes(tmp_path, monkeypatch):
    def unreadable(*_):
        (future := Future()).set_exception(DamagedCatalog(UNREADABLE))
        return future

    def check(now):
        schedule.request()
        return scrubber.poll(now) or scrubber.poll(now)

    monkeypatch.setattr("dws.nodes.catalog.scrubber.in_background", unreadable)
    monkeypatch.setattr("dws.nodes.catalog.scrubber.IsolatedProcess", Mock)
    schedule = CheckSchedule(Config(), 0, is_checked=True)
    with closing(scrubber := CatalogScrubber(tmp_path, schedule)):
        assert not check(0) and not check(120)
        with pytest.raises(DamagedCatalog):
            check(600)
