"""A reader of the configuration fetches only what has changed, and ends with what the catalog has."""

from itertools import count

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from dws.catalog.catalog import Catalog
from dws.catalog.listing import Listings
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.names import CONFIG_PREFIX
from dws.sdk.transport.pager import read_config
from dws.sdk.transport.thread_runner import complete
from dws.tenancy.config import ClusterConfig
from dws.tenancy.records import bucket_page
from tests.balancer.catalogs import hide, show
from tests.balancer.desk import record


class Leader:
    """A catalog of buckets that answers listings."""

    def __init__(self, buckets=0):
        self.versions = count(1)
        self.catalog = Catalog(record(bucket_page(f"b{n}"), next(self.versions)) for n in range(buckets))
        self.after_reply = lambda: None
        self.is_old = False

    def put(self, name):
        show(self.catalog, record(bucket_page(name), next(self.versions)), [], 0.0)

    def remove(self, name):
        hide(self.catalog, bucket_page(name), 0.0)

    async def ask(self, request):
        [answer] = Listings(self.catalog).asked(
            1, replace(request, since=None) if self.is_old else request, 0
        )
        self.sent.append(len(answer.message.records))
        self.after_reply()
        return replace(answer.message, config=None) if self.is_old else answer.message

    def read(self, known=None):
        self.sent = []
        config = complete(read_config(self.ask, known or ClusterConfig()))
        fresh = ClusterConfig(self.catalog.records_below(CONFIG_PREFIX))
        assert (config.pages, config.buckets) == (fresh.pages, fresh.buckets)
        assert config.checksum == self.catalog.tenants.checksum
        return config


def test_reader_gets_only_the_changed_pages_in_one_reply():
    leader = Leader(2500)
    known = leader.read()
    assert leader.read(known) is known and leader.sent == [0]
    leader.put("b7")
    leader.put("new")
    leader.remove("b8")
    leader.read(known)
    assert leader.sent == [2]


@pytest.mark.parametrize("reason", ["far behind", "restart", "old balancer"])
def test_reader_that_the_balancer_does_not_remember_gets_the_whole_list(reason):
    leader = Leader(5)
    known = leader.read()
    leader.remove("b0")
    for _ in range(LIST_MAX_ENTRIES if reason == "far behind" else 1):
        leader.put("b1")
    if reason == "restart":
        leader.catalog = Catalog(leader.catalog.entries())
    leader.is_old = reason == "old balancer"
    leader.read(known)
    assert leader.sent == [4]


def test_changes_between_the_replies_of_a_long_list_are_included():
    def change():
        leader.after_reply = lambda: None
        leader.put("b0")
        leader.remove("b999")

    leader = Leader(1500)
    leader.after_reply = change
    leader.read()
    assert leader.sent == [1000, 499, 1]


@given(st.lists(st.tuples(st.sampled_from(["put", "remove", "read"]), st.sampled_from("abc"))))
def test_reader_catches_up_from_any_earlier_configuration(steps):
    leader, earlier = Leader(), [ClusterConfig()]
    for step, name in steps:
        if step == "read":
            earlier.append(leader.read(earlier[-1]))
        else:
            getattr(leader, step)(name)
    for known in earlier:
        leader.read(known)


def test_client_reuses_its_configuration_until_another_client_changes_it(shared_cluster):
    with shared_cluster.client() as reader, shared_cluster.client() as writer:
        before = reader.internal.config()
        assert reader.internal.config() is before
        writer.create_bucket("config-changes")
        assert reader.internal.config().bucket("config-changes") and not before.bucket("config-changes")
