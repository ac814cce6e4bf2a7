"""Asks a gateway for results that need the key file. dws/web/sites/reports.py is the other side."""

from base64 import b64encode
from contextlib import ExitStack
from http.client import HTTPException, HTTPResponse
from typing import Final
from urllib.parse import quote

import msgspec

from dws.cli import output
from dws.cli.session import Session
from dws.doctor.reports import Answer, DoctorReport, Report
from dws.errors import DwsError, GatewayUnreachable, NotAllowed, NotConfigured, Unreachable
from dws.logs.reading import LogPage, LogRequest
from dws.protocol.limits import MIB, TEXT_MAX
from dws.protocol.urls import ALERT_DIGEST, DOCTOR_REPORT, LOGS, QUICK_QUERY, SEALED_URL_FIELD
from dws.sdk.tunnel.dialing import Connect, Dialer

_RESPONSE_MAX_BYTES: Final = 16 * MIB


def fetch_report(session: Session, path: str, kind: type[Answer[Report]]) -> tuple[str, Report]:
    """Return the name of the gateway that made the report at `path`, and the report. Raises DwsError."""
    with session.client() as client:
        # This waits for a failover, and explains a wrong URL or key, as in every other command.
        client.status()
        timeout_s = client.timeout_s
    return _fetch(session, path, kind, {}, timeout_s)


def fetch_quick_checks(session: Session, timeout_s: float) -> DoctorReport:
    """Return doctor's report without waiting for its slow checks. Raises DwsError."""
    return _fetch(session, f"{DOCTOR_REPORT}?{QUICK_QUERY}", Answer[DoctorReport], {}, timeout_s)[1]


def fetch_alert_digest(session: Session, sealed_url: bytes, timeout_s: float) -> str:
    """Return the digest of an alert URL. The URL is sealed, because a reverse proxy may log headers."""
    headers = {SEALED_URL_FIELD: b64encode(sealed_url).decode()}
    return _fetch(session, ALERT_DIGEST, Answer[str], headers, timeout_s)[1]


def fetch_logs(session: Session, request: LogRequest, timeout_s: float) -> LogPage:
    """Return the log entries that the session's access key may see. Raises DwsError."""
    return _fetch(session, f"{LOGS}?{quote(msgspec.json.encode(request))}", Answer[LogPage], {}, timeout_s)[1]


def _fetch(
    session: Session, path: str, kind: type[Answer[Report]], headers: dict[str, str], timeout_s: float
) -> tuple[str, Report]:
    url = session.gateway
    headers = headers | {"authorization": f"Bearer {session.token.strip()}", "user-agent": "dws"}
    try:
        answer = msgspec.json.decode(_get(url, path, headers, timeout_s), type=kind)
    except GatewayUnreachable as error:
        raise Unreachable(str(error), address=url) from None  # GatewayUnreachable's hint is about deploys
    except (msgspec.DecodeError, UnicodeDecodeError):
        answer = Answer("")
    if error_reply := answer.error:
        error_reply.text = output.printable(error_reply.text)
        # NotConfigured shares its code with a missing page, whose hint would mislead.
        is_missing = error_reply.code == NotConfigured.code
        failure = NotConfigured(error_reply.text) if is_missing else error_reply.exception()
        failure.address = url
        raise failure
    if answer.report is None:
        raise Unreachable(f"{url} sent an incomplete report", address=url)
    return answer.gateway, answer.report


def _get(url: str, path: str, headers: dict[str, str], timeout_s: float) -> bytes:
    """Return the body from the first address that accepts the request. Redirects are not followed."""
    dialer = Dialer(url)

    def request(connect: Connect, _: bool) -> HTTPResponse:
        # The response keeps the socket open until it is closed too.
        with connect() as stream:
            dialer.http_over(stream).request("GET", path, headers=headers)
            response = HTTPResponse(stream)
        with ExitStack() as stack:
            stack.enter_context(response).begin()
            if response.status != 200:
                raise _refusal(url + path.partition("?")[0], response)
            stack.pop_all()
        return response

    with dialer.open(request, timeout_s) as response:
        try:
            return response.read(_RESPONSE_MAX_BYTES)
        except (OSError, HTTPException):
            raise GatewayUnreachable(f"lost the connection to {url}") from None


def _refusal(url: str, response: HTTPResponse) -> DwsError:
    status = response.status
    failure = f"{url} returned HTTP {status}"
    # A gateway explains itself in plain text, and a reverse proxy usually in HTML.
    if is_explained := response.getheader("content-type", "").startswith("text/plain"):
        failure += f": {output.printable(response.read(TEXT_MAX).decode(errors='replace').strip())}"
    if status >= 500:
        return GatewayUnreachable(failure)
    kind = NotAllowed if status in (401, 403) else DwsError
    if is_explained and status == 403:
        return kind(failure)
    return kind(f"{failure}; check that any reverse proxy forwards this path and the Authorization header")
