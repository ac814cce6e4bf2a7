"""The host names of previews, and the budget for their certificates."""

import re
from random import Random

import pytest

from dws.protocol.releases import Release, SiteState
from dws.tenancy.config import ClusterConfig
from dws.tenancy.previews import (
    HOSTS_MAX,
    NAMES_PER_WEEK,
    WEEK_S,
    PreviewBudget,
    host_of_preview,
    parse_preview_host,
)
from dws.tenancy.records import Domain

RELEASE = Release(1, b"manifest", "0" * 32, 0.0)
HASH = "0123456789abcdef"


def config_with(*domains: Domain) -> ClusterConfig:
    config = ClusterConfig()
    config.domains = {it.host: it for it in (Domain("*.preview.test"), *domains)}
    return config


@pytest.mark.parametrize(
    ("site", "needs_domain"),
    [
        ("", False), ("/a", False), ("/my-shop.example.org/www", False), ("/" + "a" * 46, False),
        ("/" + "a" * 47, True), ("/Café_1", True), ("/a--b", True), ("/a-/b", True),
    ],
)  # fmt: skip
def test_host_name_leads_back_to_its_preview(site: str, needs_domain: bool) -> None:
    preview = host_of_preview(config_with(Domain("site.test", f"{site}/")), site, RELEASE)
    assert re.fullmatch(r"[a-z0-9-]{15,62}[a-z0-9]\.preview\.test", preview.host)
    other = Release(2, b"manifest", "1" * 32, 0.0)
    assert (preview.site, preview.release_in(SiteState(releases=(other, RELEASE)))) == (site, RELEASE)
    assert host_of_preview(config_with(), site, RELEASE) == (
        None if needs_domain else (preview.host, site, None)
    )


@pytest.mark.parametrize(
    "label",
    ["www", "*", f"{HASH}xa", f"{HASH}-", f"{HASH}-_dws", f"{HASH}-a--------", f"{HASH}-a.b", f"{HASH}-a/b"],
)
def test_malformed_label_names_no_site(label: str) -> None:
    assert parse_preview_host(config_with(), f"{label}.preview.test") is None


@pytest.mark.parametrize("success_rate", [0.0, 0.1, 1.0])
def test_previews_stay_within_their_share_of_the_rate_limits(seed: int, success_rate: float) -> None:
    rng, budget, now = Random(seed), PreviewBudget(), 0.0
    attempts, issued = [], []
    for number in range(2_000):
        now += WEEK_S / 3 if number % 200 == 0 else rng.uniform(0, 60)
        budget = budget.admitting(str(number), now) or budget
        host = rng.choice(sorted(budget.hosts) or ["made-up"])
        if charged := budget.attempting(host, now, is_renewal=False):
            budget = charged
            attempts.append(now)
            if number >= 1_400 or rng.random() < success_rate:
                budget = budget.without([host])
                issued.append(now)
    assert max(sum(start <= it < start + 3 * 3600 for it in attempts) for start in attempts) <= 120
    assert 0 < max(sum(start <= it < start + WEEK_S for it in issued) for start in issued) <= NAMES_PER_WEEK


def test_number_of_previews_with_certificates_is_limited() -> None:
    full = PreviewBudget(frozenset(map(str, range(HOSTS_MAX))))
    assert (full.admitting("new", 0.0), full.admitting("0", 0.0)) == (None, full)
    assert "new" in full.without(["0"]).admitting("new", 0.0).hosts
