"""The rule for times that a wrong clock has stored, and the decisions that follow it."""

import asyncio
from datetime import UTC, datetime
from random import Random
from unittest.mock import AsyncMock, Mock

import pytest

from dws.errors import ConfigError
from dws.primitives.stored_times import CLOCK_SKEW_S, credible
from dws.protocol.messages import TRAFFIC_ROWS_MAX, TrafficQuery
from dws.protocol.releases import Release, SiteState
from dws.protocol.traffic import INTERVAL_S
from dws.tenancy.certification import CLAIM_S, Order
from dws.tenancy.history import HistoryPolicy
from dws.tenancy.previews import NAMES_PER_WEEK, WEEK_S, PreviewBudget
from dws.tenancy.records import HostCertificate
from dws.web.base.auth import timestamps
from dws.web.certificates.issuance import (
    REVIEW_RETRY_S,
    Applicant,
    Issuance,
    OrderFailed,
    ReviewSchedule,
    needs_order,
)
from dws.web.server import server
from dws.webserver.load_stats import TrafficHistory

NOW, YEARS_S = 1_800_000_000, 5 * 365 * 86_400
HOST = "shop.test"
APPLICANT = Applicant("gateway", "account", 0)


@pytest.mark.parametrize(
    ("ahead_s", "period_s", "is_credible"),
    [(-YEARS_S, 0, True), (CLOCK_SKEW_S, 0, True), (CLOCK_SKEW_S + 1, 0, False), (WEEK_S, WEEK_S, True)],
)
def test_time_is_credible_up_to_its_period_and_the_skew(ahead_s, period_s, is_credible):
    assert credible(NOW + ahead_s, NOW, period_s) == (NOW + ahead_s) * is_credible


def review_is_due(at, now):
    schedule, certificates = ReviewSchedule(), [HostCertificate(HOST, NOW, 2 * NOW, directory="ca")]
    schedule.next_due(certificates, at)
    return schedule.next_due(certificates, now)


def claim_is_renewed(at, now):
    issuance = Issuance(APPLICANT, Order(HOST), None, Random(0))
    issuance.start(b"key", True, at)
    return issuance.on_tick(now)


def preview_is_admitted(at, now):
    return PreviewBudget(counted={str(it): at for it in range(NAMES_PER_WEEK)}).admitting(HOST, now)


def preview_is_ordered(at, now):
    return PreviewBudget(frozenset([HOST]), {}, at + 3 * 3600).attempting(HOST, now, is_renewal=True)


def grace_has_ended(at, now):
    state = SiteState(grace_s=60).deployed(Release(0, b"a", "a", NOW), NOW)
    return not state.deployed(Release(0, b"b", "b", at), at).in_grace(now)


def history_reaches_back_a_minute(at, now):
    return HistoryPolicy(WEEK_S, since=at).complete_since(now) <= now - 60


WAITS_S = {
    review_is_due: REVIEW_RETRY_S,
    claim_is_renewed: CLAIM_S,
    preview_is_admitted: WEEK_S,
    preview_is_ordered: 180,
    grace_has_ended: 60,
    history_reaches_back_a_minute: 60,
}


@pytest.mark.parametrize("has_ended", WAITS_S)
def test_wait_that_began_with_a_wrong_clock_lasts_no_longer_than_usual(has_ended):
    assert not has_ended(NOW, NOW)
    for error_s in (0, YEARS_S, -YEARS_S):
        assert has_ended(NOW + error_s, NOW + WAITS_S[has_ended])


@pytest.mark.parametrize("retry_after_s", [0, WEEK_S])
def test_misdated_order_keeps_the_length_of_its_claim_and_its_backoff(retry_after_s):
    def times(at):
        issuance = Issuance(APPLICANT, Order(HOST), None, Random(0))
        claimed = issuance.start(b"key", True, at)[0].order.redated(NOW)
        failed = issuance.on_failure(OrderFailed("dns", "", False, retry_after_s), at)[0].order.redated(NOW)
        return claimed.claimed_until, round(failed.retry_at), failed.blocked_until, failed.rejections_until

    assert times(NOW + YEARS_S) == times(NOW)


def test_misdated_request_for_a_renewal_is_due():
    certificate = HostCertificate(HOST, NOW, NOW + WEEK_S, directory="ca", renewal_requested_at=NOW + YEARS_S)
    assert needs_order(HOST, certificate, NOW)


@pytest.mark.parametrize("error_s", [YEARS_S, -YEARS_S])
def test_request_with_a_wrong_clock_does_not_erase_the_traffic_history(error_s):
    history = TrafficHistory()
    for at in (*range(NOW - TRAFFIC_ROWS_MAX * INTERVAL_S, NOW, INTERVAL_S), NOW + error_s):
        history.now = at
        history.add("/shop/", 1, 0)
    history.now = NOW
    assert history.answer(TrafficQuery("/shop/", [])).totals[0][1] >= TRAFFIC_ROWS_MAX - 1


@pytest.mark.parametrize("error_s", [YEARS_S, -YEARS_S])
def test_deploys_with_a_wrong_clock_prune_no_release_in_its_grace_period(error_s):
    state = SiteState(keep=1)
    for at in (NOW, NOW + 1, NOW + error_s, NOW + error_s + 1, NOW + 2 * error_s, NOW + 2):
        state = state.deployed(Release(0, b"%d" % at, str(at), at), at)
    assert state.release(1) in state.in_grace(NOW + 3)
    later = NOW + WEEK_S
    assert [it.number for it in state.deployed(Release(0, b"z", "z", later), later).releases] == [6, 7]


def test_rejected_certificate_files_are_read_again_although_they_have_not_changed(monkeypatch):
    monkeypatch.setattr(server, "time", clock := Mock())
    files, used, expiry = Mock(), [], datetime(9000, 1, 1, tzinfo=UTC)
    files.load.side_effect = [("old", expiry), ConfigError("not valid yet"), ("new", expiry)]
    reloader = server._CertificateReloader(files, [], used.append, Mock())
    files.stamp.return_value = "renewed"
    for now, context in ((0, "old"), (599, "old"), (600, "new"), (WEEK_S, "new")):
        clock.monotonic.return_value = now
        reloader.tick()
        assert used[-1] == context


def test_misdated_use_of_a_key_does_not_stop_later_uses_from_being_recorded(monkeypatch):
    monkeypatch.setattr(timestamps, "time", clock := Mock())
    stamps = timestamps.Timestamps(client := AsyncMock())

    async def use_key():
        for elapsed_s, wall in ((0, NOW + YEARS_S), (1, NOW + 1), (600, NOW + 600)):
            clock.monotonic.return_value, clock.time.return_value = elapsed_s, wall
            stamps.touch("key", "a use")
            await asyncio.sleep(0)

    asyncio.run(use_key())
    assert [it.kwargs["modified"]["key"] for it in client.put.call_args_list] == [NOW + YEARS_S, NOW + 600]
