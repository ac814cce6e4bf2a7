"""Real gateways against the behaviour that Let's Encrypt has and pebble lacks."""

import json
from contextlib import ExitStack, closing

import pytest

from dws.auth.private_authority import new_private_key
from dws.web.certificates.authority_worker import Authority
from dws.web.certificates.issuance import OrderFailed, Stage, Step
from dws.web.certificates.settings import HttpsSettings
from tests.support.acme_server import CHALLENGE
from tests.support.waiting import until
from tests.web.certificates.boulder_model import UNPAUSE_LINK, BoulderModel
from tests.web.certificates.gateways import secure_visit

pytestmark = pytest.mark.slow

SHOP = "shop.example.org"


@pytest.fixture
def boulder(tmp_path):
    with ExitStack() as stack:
        yield BoulderModel(tmp_path / "boulder", stack)


def serve_shop(site, boulder):
    """Return the address of a new gateway, and the serial number of its first certificate."""
    address = site.gateway(1, *boulder.flags, "--redirect-port", boulder.http_port)
    site.client.add_domain(SHOP, to="/shop")
    return address, secure_visit(address, SHOP, boulder.root).serial


def test_a_validation_that_another_gateway_has_started_is_awaited(boulder):
    settings = HttpsSettings(acme="a@example.org", acme_directory=boulder.directory, acme_ca=boulder.api_root)
    with closing(Authority(settings, new_private_key())) as authority:

        def ask(step, url=""):
            try:
                return authority.ask(step, SHOP, url, "")
            except OrderFailed as failure:
                assert failure.may_be_stale

        url = until(lambda: ask(Step.PLACE), "the order is placed").url
        boulder.orders[0].is_validating = True
        assert until(lambda: ask(Step.VALIDATE, url), "the request arrives").stage is Stage.WAITING
    assert boulder.conflicts == 1


def test_a_revoked_certificate_is_replaced_on_the_authoritys_hint(boulder, site):
    address, serial = serve_shop(site, boulder)
    assert "failed" not in site.cluster.log("gateway-1")
    [first] = boulder.orders
    first.is_revoked = boulder.reuses_authorizations = True
    site.cluster.kill("gateway-1")
    site.cluster.start("gateway-1")
    secure_visit(address, SHOP, boulder.root, unlike=serial)
    assert [it.replaces for it in boulder.orders] == [None, first]
    assert (boulder.count(CHALLENGE), boulder.conflicts) == (1, 0)


def test_a_deactivated_account_is_replaced(boulder, site):
    address, serial = serve_shop(site, boulder)
    boulder.accounts = dict.fromkeys(boulder.accounts, "deactivated")
    site.client.renew_certificate(SHOP)
    secure_visit(address, SHOP, boulder.root, unlike=serial)
    assert list(boulder.accounts.values()) == ["deactivated", "valid"]


def test_the_link_that_unpauses_a_name_is_shown_whole(boulder, site):
    boulder.paused.add(SHOP)
    site.gateway(1, *boulder.flags, "--redirect-port", -1)
    site.client.add_domain(SHOP, to="/shop")
    site.cluster.wait_logged("gateway-1", UNPAUSE_LINK)
    for command in (("domain", "ls"), ("cert", "ls"), ("doctor",)):
        assert UNPAUSE_LINK in site.dws(*command).output.split(), command


def test_a_certificate_from_another_authority_is_reported_and_kept(boulder, site, tmp_path):
    _, serial = serve_shop(site, boulder)
    site.cluster.kill("gateway-1")
    with ExitStack() as stack:
        other = BoulderModel(tmp_path / "other", stack)
        address = site.gateway(1, *other.flags, "--redirect-port", other.http_port)
        until(
            lambda: site.client.certificates()[0].cause == "otherAuthority",
            "the gateway notices it",
            every_s=0.2,
        )
        assert f"dws cert renew {SHOP}" in " ".join(site.dws("doctor").output.split())
        assert (secure_visit(address, SHOP, boulder.root).serial, other.requests) == (serial, [])
        site.client.renew_certificate(SHOP)
        secure_visit(address, SHOP, other.root)
    assert json.loads(site.dws("cert", "ls", "--json").stdout)[0]["cause"] is None
