"""When the defaults of `/` wait for the end of an upgrade."""

import pytest

from dws.protocol.messages import FrontEndStatus
from dws.sdk.root_defaults import is_needed_open
from dws.tenancy.config import ClusterConfig
from dws.tenancy.records import Bucket, Domain


@pytest.mark.parametrize(
    ("prefix", "bucket", "version", "state", "waits"),
    [
        ("/", Bucket("docs", history_s=60), "0.7.0", "alive", True),
        ("/", Bucket("docs", history_s=60), "0.7.0", "stopped", False),
        ("/", Bucket("docs", history_s=60), "0.8.0", "alive", False),
        ("/", Bucket("docs", False, history_s=60), "0.7.0", "alive", False),
        ("/", Bucket("docs"), "0.7.0", "alive", False),
        ("/docs/", Bucket("docs", history_s=60), "0.7.0", "alive", False),
    ],
)
def test_root_stays_open_only_while_an_older_gateway_would_drop_a_site(prefix, bucket, version, state, waits):
    config = ClusterConfig()
    config.buckets, config.domains = {"docs": bucket}, {"a.test": Domain("a.test", prefix)}
    gateway = FrontEndStatus("one", "gateway", "one", "http://one", (), version, state, 0.0)
    assert is_needed_open(config, [gateway]) == waits
