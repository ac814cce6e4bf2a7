"""Explains an HTTP response that did not open a tunnel."""

from collections.abc import Mapping
from typing import Final

from dws.client.tunnel import PATH
from dws.errors import DwsError, GatewayUnreachable, NotAllowed
from dws.primitives.printable import printable

_QUOTE_MAX_CHARS: Final = 200
_OWN_NAME: Final = "use the gateway's own name, which is its --hostname or --public-url"
_FORWARD: Final = f"a reverse proxy must forward {PATH}"


def refusal(url: str, token: str, status: int, fields: Mapping[str, str], body: str) -> DwsError:
    """Return the error for a response. The names of its header `fields` are in lower case."""

    def quoted(text: str) -> str:
        return printable(text.replace(token, "TOKEN").strip())[:_QUOTE_MAX_CHARS]

    said = quoted(body) if fields.get("content-type", "").startswith("text/plain") else ""
    failure = f"{url} returned HTTP {status}" + (f" ({said})" if said else "")
    if "x-amz-request-id" in fields:
        return DwsError(f"{url} is an S3 endpoint; {_OWN_NAME}")
    if status in (401, 403):
        return _denial(url, status, said)
    if status in (408, 429) or (status >= 500 and status != 501):
        cause = "the gateway or the cluster's balancer is down or busy"
        return GatewayUnreachable(f"{failure}: {cause}; if this lasts, run `dws doctor` on a host")
    if 300 <= status < 400 and (location := fields.get("location")):
        remedy = "use the gateway's https:// URL" if url.startswith("http:") else _OWN_NAME
        target = quoted(location.removesuffix(PATH))
        return DwsError(f"{url} redirects to {target}, and a token never follows a redirect; {remedy}")
    if status == 426:
        remedy = f"{_FORWARD} with HTTP/1.1 and the headers Upgrade and Connection"
        return DwsError(f"{url} did not receive the request as a WebSocket; {remedy}")
    if status == 404 and "in the console" in said:
        return DwsError(f"{url} is the console; {_OWN_NAME}")
    if status == 400:
        return DwsError(f"{failure}; check the URL's scheme and port, and that it names a dws gateway")
    # A site chooses its own response to an unknown path, so these causes cannot be told apart.
    return DwsError(
        f"{failure} and opened no tunnel. If this is a site's domain, {_OWN_NAME}. Otherwise {_FORWARD}"
    )


def _denial(url: str, status: int, said: str) -> NotAllowed:
    if not said:  # a gateway always gives its reason in plain text
        return NotAllowed(f"{url} denied access with HTTP {status}; {_OWN_NAME}, and {_FORWARD}")
    remedy = "; get a token with `dws access-key create NAME --admin` on a host" if status == 401 else ""
    return NotAllowed(f"{url} denied access: {said}{remedy}")
