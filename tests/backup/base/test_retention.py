"""Which backups a retention rule keeps."""

from datetime import date, timedelta

import pytest

from dws.backup.base.interface import Retention

BACKUPS = ["20261031T03", "20261227T03", "20261231T03", "20270101T03", "20270101T15"]


@pytest.mark.parametrize(
    ("retention", "kept"),
    [
        (Retention(), [4]),
        (Retention(last=2), [3, 4]),
        (Retention(daily=3), [1, 2, 4]),
        (Retention(weekly=2), [1, 4]),  # the last week spans the new year
        (Retention(monthly=12), [0, 2, 4]),
        (Retention(last=2, monthly=2), [2, 3, 4]),
    ],
)
def test_the_newest_backup_of_each_period_is_kept(retention, kept):
    assert retention.kept(f"{it}0000Z" for it in BACKUPS) == {f"{BACKUPS[it]}0000Z" for it in kept}


def test_pruning_every_day_keeps_the_same_as_pruning_once():
    retention, kept = Retention(daily=7, weekly=4, monthly=12), set()
    names = [f"{date(2026, 1, 1) + timedelta(days):%Y%m%d}T030000Z" for days in range(500)]
    for name in names:
        kept = retention.kept({*kept, name})
    assert kept == retention.kept(names)
