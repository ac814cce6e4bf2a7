"""The parts of serving a domain that need no page: finding the host name, and redirecting."""

from dws.addresses import host_name
from dws.httpd.exchange import Exchange
from dws.httpd.headers import ANY_ORIGIN
from dws.httpd.request_fields import KnownFields
from dws.tenancy.records import Domain


def host_of(fields: KnownFields) -> str:
    """Return a request's host name in lower case and without the port, or "" if it has none."""
    return host_name(fields.host.decode()) if fields.host else ""


def redirect_domain(request: Exchange, domain: Domain) -> None:
    """Send the client to the same path and query below the domain's target."""
    query = f"?{request.query_string}" if request.query_string else ""
    path = request.raw_path if request.raw_path.startswith("/") else "/"
    # Browsers would cache a permanent redirect forever, although the domain can be removed.
    headers = [("location", f"{domain.redirect_to}{path}{query}"), ("cache-control", "no-cache"), ANY_ORIGIN]
    request.response_empty(301 if request.method in ("GET", "HEAD") else 308, headers)
