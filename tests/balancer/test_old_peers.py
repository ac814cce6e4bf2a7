"""The balancer refuses the peers that it recognizes as too old, and names them."""

import pytest
from msgspec.structs import replace

from dws import __version__
from dws.errors import ErrorReason
from dws.primitives.unknown_fields import WRITER
from dws.primitives.versions import old_peer_refusal
from dws.protocol.extras import pack_extra
from dws.protocol.messages import ABSENT, FrontEndStatus, Reserved, Status, Welcome
from dws.tenancy.records import Domain, Rule, extra_of, page_of
from tests.balancer.desk import Desk, page
from tests.balancer.requests.test_quotas import Shop

REMEDY = "which this release cannot work with; upgrade it to 0.8.0 first"


@pytest.mark.parametrize(("version", "release"), [("0.7.0", "dws 0.7.0"), ("", "an old release of dws")])
def test_old_web_server_is_refused_until_it_is_upgraded(version, release):
    desk = Desk("web-1")
    server, text = desk.figures["web-1"], f"the web server web-1 runs {release}, {REMEDY}"
    refusal = desk.report(server.hello(dws_version=version))
    assert (refusal.text, refusal.reason) == (text, ErrorReason.OLD_NODE)
    assert [it.text for it in desk.get(Status()).refused] == [text] and f"error: {text}" in desk.log
    assert isinstance(desk.report(server.hello(dws_version="0.8.0")), Welcome)
    assert not desk.get(Status()).refused


def test_status_names_the_old_gateways_that_are_running():
    desk, gateways = Desk("web-1"), [("a", "0.7.0", "alive"), ("b", "0.7.0", "dead"), ("c", "0.8.0", "alive")]
    desk.balancer.front_ends = lambda now: [
        FrontEndStatus(name, "gateway", name, f"http://{name}", [], version, state, 0.0)
        for name, version, state in gateways
    ]
    assert [it.text for it in desk.get(Status()).refused] == [
        f"the gateway http://a runs dws 0.7.0, {REMEDY}"
    ]


def test_new_feature_needs_a_peer_of_this_release():
    assert old_peer_refusal("the node a", __version__, feature="a feature") is None
    refusal = old_peer_refusal("the node a", "0.8.0", feature="a feature")
    assert str(refusal).endswith("runs dws 0.8.0, which cannot serve a feature; upgrade it to 0.9.0 first")


@pytest.mark.parametrize("hash_by", ["", "ip"])
def test_client_of_the_last_release_cannot_replace_a_domain_that_it_cannot_read(hash_by):
    shop, rule = Shop(), Rule(proxy=(":1",), allow=("10.0.0.0/8",), hash_by=hash_by)
    shop.configure(Domain("shop.test", "/shop/", rules=(rule,)))

    def write(entries):
        domain = Domain("shop.test", "/shop/")
        put = replace(page(page_of(domain), b""), packed_extra=pack_extra(extra_of(domain) | entries))
        entry = replace(page("/_dws/audit/entry", b""), condition=ABSENT)
        return shop.desk.reserve(next(shop.numbers), put, entry, copies=1)

    if hash_by:
        assert write({}).reason == ErrorReason.OLD_CLIENT
    assert isinstance(write({WRITER: __version__} if hash_by else {}), Reserved)
