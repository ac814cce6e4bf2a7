"""When a gateway uses its last known state."""

import pytest
from msgspec.structs import replace

from dws.client.lease import Lease
from dws.protocol.messages import Held, Mark
from dws.tenancy.records import BUCKETS, DOMAINS, PASSWORDS
from dws.web.sites.last_known.rules import OutageDetector, has_expired, why_unusable
from tests.catalog.disk.decisions import record


@pytest.mark.parametrize(
    ("events", "probes", "is_outage"),
    [
        ("idle idle idle idle", 0, False),
        ("wait idle idle", 3, False),
        ("wait idle idle idle", 4, True),
        ("wait wait wait reply wait wait wait", 6, False),
        ("wait wait wait wait reply idle", 4, False),
    ],
)
def test_outage_lasts_from_three_unanswered_probes_until_a_reply(events, probes, is_outage):
    detector = OutageDetector()
    results = [detector.answered() if it == "reply" else detector.tick(it == "wait") for it in events.split()]
    assert (results.count(True), detector.is_outage) == (probes, is_outage)


@pytest.mark.parametrize(
    ("age_s", "max_age_s", "lag_s", "missed", "reason"),
    [
        (99, 100, 1, ["/site/a.html"], ""),
        (99, 100, 90, [], ""),
        (101, 100, 0, [], "last_known_s"),
        (-101, 100, 0, [], "last_known_s"),
        (0, 0, 0, [], "last_known_s"),
        (20, 100, 11, ["/site/a.html"], "stopped following"),
        *((1, 100, 0, [f"{it}a"], "latest change") for it in (BUCKETS, DOMAINS, PASSWORDS)),
    ],
)
def test_old_or_incomplete_catalog_is_unusable(age_s, max_age_s, lag_s, missed, reason):
    found = why_unusable(age_s, max_age_s, lag_s, missed)
    assert reason in found and bool(found) == bool(reason)


@pytest.mark.parametrize(
    ("name", "expires", "is_gone"),
    [
        ("/a", 0, False),
        ("/a", 11, False),
        ("/a", 10, True),
        ("/_headers", 1, False),
        ("/_redirects", 1, False),
    ],
)
def test_pages_expire_without_a_balancer_but_their_protection_does_not(name, expires, is_gone):
    assert has_expired(replace(record(name), expires=expires), 10) == is_gone


def test_lease_names_the_changes_that_a_catalog_has_missed():
    lease = Lease(bytes(16))
    lease.covers((), 0)
    for number, names in enumerate((["/a"], ["/b"], ["/a", "/c"]), 1):
        lease.poll(0)
        lease.answered(Held(told=Mark(start=1, decision=number, states=0), lease_s=1, names=names), 0)
    assert [lease.changed_after(it) for it in (1, 2, 3)] == [{"/a", "/b", "/c"}, {"/a", "/c"}, set()]
