"""The options of the commands that read backups."""

import time

import pytest

from dws.cli.times import utc_moment


def test_as_of_is_in_utc_unless_it_names_a_zone(monkeypatch):
    try:
        with monkeypatch.context() as patch:
            patch.setenv("TZ", "XXX-9")
            time.tzset()
            assert utc_moment("1970-01-02T01:00") == utc_moment("1970-01-02 02:00 +01:00") == 25 * 3600
            assert utc_moment("2d ago") == pytest.approx(time.time() - 48 * 3600, abs=600)
    finally:
        time.tzset()
