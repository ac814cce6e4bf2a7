"""The setting `default_history`."""

from math import inf

import pytest

from dws.errors import ConfigError
from dws.protocol.config import Config
from dws.tenancy.history import default_history_s
from dws.tenancy.records import BY_KEY
from tests.support.launcher.launch import launch

DAY_S = 86_400


@pytest.mark.parametrize(
    ("text", "days"), [("", 7), ("30 days", 30), ("1y", 366), ("Off", 0), ("forever", inf)]
)
def test_setting_is_a_period_or_a_word(text, days):
    assert default_history_s(Config(default_history=text).default_history) == days * DAY_S


@pytest.mark.parametrize("text", ["30", "3m", "3M", "-1d", "0s", "101y", "never"])
def test_ambiguous_or_impossible_setting_is_refused(text):
    with pytest.raises(ConfigError, match="default_history"):
        Config(default_history=text)


@pytest.mark.slow
def test_new_buckets_get_the_default_unless_that_shortens_an_existing_history(tmp_path):
    with launch(tmp_path, default_history="1d") as cluster, cluster.client() as client:

        def days_of_new(name, **settings):
            client.create_bucket(name, **settings)
            return client.bucket(name).history.keep_s / DAY_S

        assert days_of_new("plain") == 1
        assert days_of_new("chosen", history_s=90 * DAY_S) == 90
        client.remove_bucket("chosen")
        assert days_of_new("chosen", creator=BY_KEY) == 90
        client.set_bucket("/", history_s=7 * DAY_S)
        client.put({"/used/a": b"a", "/emptied/a": b"a"})
        client.remove(["/emptied/a"])
        assert [days_of_new(name) for name in ("new", "used", "emptied")] == [1, 7, 7]
