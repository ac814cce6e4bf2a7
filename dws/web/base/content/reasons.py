"""Tells the logs why a request was refused or failed.

A reason is for the owner of the request's site or bucket. It may say more than the response does, but nothing
about other customers.
"""

from http import HTTPStatus

from dws.errors import DwsError, ErrorReason, TryAgain
from dws.protocol.error_table import report_of
from dws.tenancy.config import ClusterConfig, top_folder
from dws.web.server.exchange import Exchange
from dws.web.server.headers import Headers


def explain(request: Exchange, status: int, reason: str) -> None:
    """Give the reason for the error that will be sent next, or that ends a response which has begun."""
    if request.status or request.stream is not None:
        request.log_failure(status, f"the response was aborted: {reason}")
    elif status >= HTTPStatus.INTERNAL_SERVER_ERROR and not request.is_awaited():
        # An upload ends with 503 if its client disconnects. The owner must not take that for a server fault.
        request.reason = f"the client disconnected before the response: {reason}"
    else:
        request.reason = reason


def note_fault(request: Exchange, error: Exception) -> None:
    """Make an error count against the cluster's health, unless a client could have caused it."""
    if isinstance(error, DwsError):
        is_limit = isinstance(error, TryAgain) or error.reason == ErrorReason.QUOTA
        if is_limit or report_of(error).http_status < HTTPStatus.INTERNAL_SERVER_ERROR:
            return
    request.is_fault = request.is_received or request.is_awaited()


def refuse(request: Exchange, status: int, headers: Headers, text: str, reason: str = "") -> None:
    """Respond with one line of text, which is also the reason unless another is given."""
    explain(request, status, reason or text)
    request.response_str(status, headers, f"{text}\n")


def internal_reason(error: Exception) -> str:
    """Return the reason for an unexpected exception. Its message is left out, as it may contain anything."""
    return f"internal error ({type(error).__name__}); the node's log has the details"


def s3_hint(request: Exchange) -> str:
    """Return the start of the reason for an S3 request at an address that serves sites, or ""."""
    is_s3 = (request.known.authorization or b"").startswith(b"AWS")
    return "the request is signed for S3, but this address serves sites; " if is_s3 else ""


def known_bucket(config: ClusterConfig, name: str) -> str:
    """Return the bucket that contains a page name, or "" if no such bucket was created."""
    bucket = config.bucket(top_folder(name))
    return bucket.name if bucket else ""
