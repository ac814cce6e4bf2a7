"""Which certificate a name gets, and the state that commands, `dws doctor` and the metrics report for it."""

import pytest
from msgspec.structs import replace

from dws.doctor.alerts.watching.notifier import Tracker
from dws.doctor.rules.tenancy import certificate_findings
from dws.protocol.extras import pack_extra
from dws.protocol.messages import HttpsOffer, Record
from dws.tenancy.certificates import CertificateInfo, certificate_for, certificate_infos
from dws.tenancy.certification import Order
from dws.tenancy.config import ClusterConfig
from dws.tenancy.records import Domain, HostCertificate, Setting, extra_of, page_of

HOST, DAY_S = "shop.example.org", 86_400
DOMAIN = Domain(HOST, "/shop/")
ORDERED = HostCertificate(HOST, 0, 90 * DAY_S, sealed_for="key", directory="https://ca", for_domain=True)
ATTACHED = replace(ORDERED, directory="")
WILDCARD = replace(ATTACHED, host="*.example.org", for_domain=False)
BEGUN = Order(HOST, "account", for_domain=True)
FAILED = replace(BEGUN, error_kind="dns", error="no record", retry_at=5, blocked_until=7)


def infos(
    settings: list[Setting], order: Order | None = None, day: float = 0, offer: HttpsOffer | None = None
) -> list[CertificateInfo]:
    config = ClusterConfig(
        Record(page_of(it), 1, b"", 0, b"", b"", "", 0.0, 0, packed_extra=pack_extra(extra_of(it)))
        for it in settings
    )
    return certificate_infos(config, {order.host: order} if order else {}, "key", day * DAY_S, offer=offer)


@pytest.mark.parametrize(
    ("certificate", "order", "day", "state", "cause", "level"),
    [
        (None, None, 0, "none", "", None),
        (None, BEGUN, 0, "pending", "", "notice"),
        (None, FAILED, 0, "failed", "dns", "notice"),
        (ORDERED, None, 59, "valid", "", None),
        (replace(ORDERED, other_directory="https://new"), None, 0, "valid", "otherAuthority", "notice"),
        (ORDERED, BEGUN, 61, "valid", "", None),
        (replace(ORDERED, renewal_requested_at=1), FAILED, 1, "expiring", "dns", "notice"),
        (ORDERED, FAILED, 61, "expiring", "dns", "notice"),
        (ORDERED, None, 75, "expiring", "notRenewed", "notice"),
        (ORDERED, FAILED, 90, "expired", "dns", "problem"),
        (ATTACHED, FAILED, 68, "valid", "", None),
        (ATTACHED, None, 69, "expiring", "attached", "notice"),
        (ATTACHED, None, 90, "expired", "attached", "problem"),
        (replace(ORDERED, sealed_for="other"), None, 0, "failed", "otherKeyFile", "notice"),
        (replace(ORDERED, removed_at=1), None, 0, "none", "", None),
    ],
)
def test_certificate_and_order_determine_state_cause_and_severity(
    certificate: HostCertificate | None, order: Order | None, day: int, state: str, cause: str,
    level: str | None,
) -> None:  # fmt: skip
    [info] = infos([DOMAIN, certificate] if certificate else [DOMAIN], order, day)
    assert (info.state, info.cause) == (state, cause)
    findings = list(certificate_findings([info]))
    assert [it.level for it in findings] == ([level] if level else [])
    assert all(it.next and info.reason in it.text for it in findings)


def test_state_is_reported_for_a_gateway_name_but_not_a_removed_domain() -> None:
    assert infos([replace(DOMAIN, removed_at=1), ORDERED], FAILED) == []
    [info] = infos([], replace(FAILED, for_domain=False))
    assert (info.host, info.state, info.retry_at) == (HOST, "failed", 7)


@pytest.mark.parametrize(
    ("stored", "host", "expected"),
    [
        ([ORDERED, WILDCARD], HOST, WILDCARD),
        ([ATTACHED, WILDCARD], HOST, ATTACHED),
        ([WILDCARD], "example.org", None),
        ([WILDCARD], "a.shop.example.org", None),
        ([ORDERED], "blog.example.org", None),
    ],
)
def test_certificate_lookup_prefers_attached_then_wildcard_then_acme(
    stored: list[HostCertificate], host: str, expected: HostCertificate | None
) -> None:
    assert certificate_for({it.host: it for it in stored}, host) == expected


@pytest.mark.parametrize(
    ("chosen", "directory", "order", "state"),
    [
        ("internal", "https://ca", FAILED, "pending"),
        ("internal", "internal", None, "valid"),
        ("", "internal", BEGUN, "pending"),
        ("acme", "internal", FAILED, "failed"),
        ("off", "https://ca", FAILED, "off"),
    ],
)
def test_state_follows_the_chosen_authority(chosen, directory, order, state) -> None:
    [info] = infos([replace(DOMAIN, certificate=chosen), replace(ORDERED, directory=directory)], order)
    assert info.state == state


@pytest.mark.parametrize(
    ("directory", "days", "is_used"),
    [("https://ca", 91, True), ("https://ca", 89, False), ("internal", 91, False)],
)
def test_an_ordered_wildcard_takes_over_only_from_its_own_kind(directory, days, is_used) -> None:
    wildcard = replace(WILDCARD, directory=directory, not_after=days * DAY_S)
    assert (certificate_for({HOST: ORDERED, wildcard.host: wildcard}, HOST) is wildcard) == is_used


def test_an_unused_internal_certificate_of_localhost_raises_no_alarm() -> None:
    certificate = replace(ORDERED, host="s3.localhost", directory="internal", for_domain=False)
    assert [[it.state for it in infos([certificate], day=day)] for day in (0, 91)] == [["valid"], []]


def test_an_old_failure_of_a_name_does_not_count_against_the_wildcard_that_covers_it() -> None:
    found = infos([DOMAIN, replace(WILDCARD, directory="https://ca")], FAILED, day=61)
    assert [it.state for it in found] == ["valid", "valid"]


@pytest.mark.parametrize(
    ("host", "directory", "offer", "day", "state", "reason"),
    [
        (HOST, None, HttpsOffer(), 0, "none", "no gateway orders"),
        (HOST, "internal", HttpsOffer(), 0, "none", "no gateway orders"),
        (HOST, "https://ca", HttpsOffer(), 0, "valid", "cannot be renewed"),
        ("*.example.org", "https://ca", HttpsOffer(orders=True), 0, "valid", "needs a DNS provider"),
        ("*.example.org", "https://ca", HttpsOffer(orders=True), 75, "expiring", "needs a DNS provider"),
        ("*.lan", None, HttpsOffer(), 0, "none", "top-level domain"),
        ("a.lan", "internal", HttpsOffer(orders=True, has_other_authority=True), 0, "pending", ""),
    ],
)
def test_state_says_what_keeps_the_gateways_from_ordering(host, directory, offer, day, state, reason) -> None:
    certificates = [replace(ORDERED, host=host, directory=directory)] if directory else []
    [info] = infos([replace(DOMAIN, host=host), *certificates], day=day, offer=offer)
    assert info.state == state and reason in info.reason


def test_the_failed_order_of_a_private_name_is_reported_without_the_gateways_offer() -> None:
    [info] = infos([replace(DOMAIN, host="wiki.lan")], replace(FAILED, host="wiki.lan"))
    assert (info.state, info.reason) == ("failed", "no record")
    assert "--certificate internal" in info.remedy


@pytest.mark.parametrize("kind", ["dnsProvider", "dnsNotUpdated", "externalAccountRequired"])
@pytest.mark.parametrize("certificates", [[], [ORDERED]])
def test_a_failed_order_or_renewal_becomes_an_alert_with_its_cause(kind, certificates) -> None:
    found = infos([DOMAIN, *certificates], replace(FAILED, error_kind=kind, error="the cause"), day=61)
    (tracker := Tracker(lasting_s=0)).observe(list(certificate_findings(found)), set(), 0.0, 0.0)
    [alert] = tracker.situation.alerts
    assert "the cause" in alert.text and "correct the cause" not in alert.next
