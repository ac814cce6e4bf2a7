"""Domains, settings and the load generator convert a Unicode host name as browsers do."""

import pytest

from dws.deploy.site import Site
from dws.errors import ConfigError
from dws.protocol.addresses import host_error
from dws.settings import parsers
from dws.tenancy.validation import checked_host
from loadgen.http_requests import requests_of
from loadgen.http_scenario import check_url


@pytest.mark.parametrize(
    ("typed", "sent"),
    [("Straße.example", "xn--strae-oqa.example"), ("βόλος.example", "xn--nxasmm1c.example")],
)
def test_every_input_gives_the_same_host_name(typed: str, sent: str) -> None:
    url = f"https://{typed}:8443"
    assert checked_host(typed) == parsers.parse_hosts(typed)[0] == requests_of(url).host == sent
    for parse in (parsers.parse_origin, parsers.parse_directory, check_url):
        assert parse(url) == f"https://{sent}:8443"
    assert "xn--" in host_error(typed)


def test_a_gateway_name_that_only_idna_2003_allows_is_refused() -> None:
    with pytest.raises(ConfigError, match="invalid gateway URL"):
        Site.via_gateway("https://a\N{ZERO WIDTH JOINER}b.example", "/shop")
