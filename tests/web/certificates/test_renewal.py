"""The review of certificates that are not yet due: renewal hints, and a change of authority."""

from random import Random

import pytest
from msgspec.structs import replace

from dws.tenancy.records import HostCertificate
from dws.web.certificates.issuance import (
    REVIEW_EVERY_S,
    REVIEW_RETRY_S,
    RenewalHint,
    ReviewSchedule,
    reviewed,
)
from dws.web.certificates.settings import LETS_ENCRYPT

STAGING, PRIVATE = "https://acme-staging-v02.api.letsencrypt.org/directory", "https://ca.test"
ISSUED = HostCertificate("shop.test", 0, 900, directory=LETS_ENCRYPT)
LASTING = replace(ISSUED, not_after=1e7)


@pytest.mark.parametrize(
    ("period", "earliest", "latest"),
    [((590, 610), 600, 600), ((440, 460), 440, 460), ((700, 720), 700, 720), ((10, 20), 100, 100),
     ((890, 999), 750, 750)],
)  # fmt: skip
def test_renewal_hint_reschedules_once_and_within_limits(period, earliest, latest, seed):
    hint, rng = RenewalHint(*period), Random(seed)
    certificate = reviewed(ISSUED, LETS_ENCRYPT, hint, 100, rng)
    assert earliest <= certificate.renew_at <= latest
    assert reviewed(certificate, LETS_ENCRYPT, hint, 100, rng) == certificate


@pytest.mark.parametrize(
    ("source", "configured", "renew_at", "reported"),
    [
        (STAGING, LETS_ENCRYPT, 100, ""),
        (STAGING, STAGING, 600, ""),
        (LETS_ENCRYPT, STAGING, 600, STAGING),
        (LETS_ENCRYPT, PRIVATE, 600, PRIVATE),
    ],
)
def test_a_change_of_authority_replaces_only_staging_certificates(source, configured, renew_at, reported):
    certificate = reviewed(replace(ISSUED, directory=source), configured, None, 100, Random(0))
    assert (certificate.renew_at, certificate.other_directory) == (renew_at, reported)
    assert not reviewed(certificate, source, None, 100, Random(0)).other_directory


@pytest.mark.parametrize(
    ("retry_after_s", "delay_s"),
    [(None, REVIEW_RETRY_S), (0, REVIEW_EVERY_S), (1, 60), (500, 500), (1e9, 86_400)],
)
def test_the_next_review_follows_retry_after_within_limits(retry_after_s, delay_s):
    schedule = ReviewSchedule()
    assert schedule.next_due([LASTING], 0) == LASTING
    if retry_after_s is not None:
        schedule.on_reviewed(LASTING, RenewalHint(1, 2, retry_after_s), 0)
    assert [schedule.next_due([LASTING], at) for at in (delay_s - 1, delay_s)] == [None, LASTING]


def test_review_skips_attached_and_due_certificates_and_delays_new_ones():
    schedule = ReviewSchedule()
    assert schedule.next_due([replace(LASTING, directory=""), ISSUED], 600) is None
    assert [schedule.next_due([LASTING], at) for at in (600, 600 + REVIEW_EVERY_S)] == [None, LASTING]
