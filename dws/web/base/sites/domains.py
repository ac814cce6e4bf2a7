"""The response of a domain that redirects to another URL."""

from dws.tenancy.records import Domain
from dws.web.server.exchange import Exchange
from dws.web.server.headers import ANY_ORIGIN


def redirect_domain(request: Exchange, domain: Domain) -> None:
    """Send the client to the same path and query below the domain's target."""
    # Browsers would cache a permanent redirect forever, although the domain can be removed.
    headers = [
        ("location", domain.redirect_to + request.path_and_query),
        ("cache-control", "no-cache"),
        ANY_ORIGIN,
    ]
    request.response_empty(301 if request.method in ("GET", "HEAD") else 308, headers)
