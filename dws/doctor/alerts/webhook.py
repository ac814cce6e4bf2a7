"""Sends a message as JSON to an http:// or https:// URL. It needs only the standard library's client."""

from base64 import b64encode
from typing import Final
from urllib.parse import unquote_to_bytes, urlsplit
from urllib.request import HTTPHandler, HTTPSHandler, OpenerDirector, ProxyHandler, Request, UnknownHandler

from dws import __version__
from dws.doctor.alerts.failures import SILENCE_MAX_S, http_failure
from dws.doctor.alerts.messages import Message, Outcome
from dws.doctor.alerts.rendering import json_of

#: Healthchecks.io answers these with status 200.
_IGNORED_PINGS: Final = {
    b"OK (not found)": "the monitor has no check with this URL",
    b"OK (rate limited)": "the monitor ignored the heartbeat, because it gets too many",
}


def post(url: str, message: Message) -> Outcome:
    """Deliver `message`. Network errors are raised."""
    status, outcome = _request(url, json_of(message))
    # A check of Healthchecks.io may silently ignore GET, but Uptime Kuma 1 accepts nothing else.
    if message.event == "heartbeat" and status in (404, 405, 501):
        _, outcome = _request(url, None)
    return outcome


def _request(url: str, body: bytes | None) -> tuple[int, Outcome]:
    parts = urlsplit(url)
    login, _, address = parts.netloc.rpartition("@")
    request = Request(parts._replace(netloc=address).geturl(), body, {"User-Agent": f"dws/{__version__}"})
    if body:
        request.add_header("Content-Type", "application/json")
    if login:
        credentials = unquote_to_bytes(login if ":" in login else f"{login}:")
        request.add_header("Authorization", f"Basic {b64encode(credentials).decode()}")
    # The default opener would follow a redirect with a GET, and give the password to its target.
    opener = OpenerDirector()
    for handler in (ProxyHandler(), HTTPHandler(), HTTPSHandler(), UnknownHandler()):
        opener.add_handler(handler)
    with opener.open(request, timeout=SILENCE_MAX_S) as response:
        if not 200 <= response.status < 300:
            return response.status, http_failure(response.status, response.headers.get("Retry-After", ""))
        return response.status, Outcome(_IGNORED_PINGS.get(response.read1(64).strip(), ""))
