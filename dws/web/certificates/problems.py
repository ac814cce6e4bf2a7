"""The meaning of a certificate authority's error responses, without I/O."""

from typing import Final

import msgspec
from msgspec import Struct

from dws.tenancy.orders import ACCOUNT_DEACTIVATED, ACCOUNT_REJECTED
from dws.web.certificates.issuance import OrderFailed, Step

#: The ACME error types that say nothing about the order itself.
_TEMPORARY: Final = ("rateLimited", "serverInternal", "badNonce")
#: The ACME error types that a database replica causes if it lacks the latest write.
_LAGGING: Final = ("orderNotReady", "accountDoesNotExist")
_QUOTED_BODY_MAX_BYTES: Final = 300


class Problem(Struct, frozen=True):
    """An ACME problem document (RFC 8555, section 6.7)."""

    type: str
    detail: str = ""
    title: str = ""
    instance: str = ""
    subproblems: "tuple[Problem, ...] | None" = None

    @property
    def kind(self) -> str:
        return self.type.rpartition(":")[2]

    @property
    def reason(self) -> str:
        """Everything that the authority says about the problem."""
        details = (it.detail or it.title or it.kind for it in (self, *(self.subproblems or ())))
        link = f"; see {self.instance}" if self.instance else ""
        return f"the authority reports: {'; '.join(details)}{link}"


def failure_of(step: Step | None, url: str, status: int, body: bytes, retry_after_s: float) -> OrderFailed:
    """Return the failure for an error response. `step` is None for a request that is not about an order."""
    is_outage = status == 429 or status >= 500
    try:
        problem = msgspec.json.decode(body, type=Problem)
    except (msgspec.DecodeError, UnicodeDecodeError):
        # The page may come from a proxy, so one such response is no reason to give up an order.
        quoted = body[:_QUOTED_BODY_MAX_BYTES].decode(errors="replace")
        text = f"unexpected response from {url}: HTTP status {status} {quoted}"
        return OrderFailed("badResponse", text, is_outage, retry_after_s, step is not None and not is_outage)
    kind = problem.kind
    if is_outage or kind in _TEMPORARY:
        # Nonces go stale in normal operation, and the library repeats such a request only once.
        return OrderFailed(kind, problem.reason, True, retry_after_s, may_be_stale=kind == "badNonce")
    if kind == "unauthorized":
        # Only the text tells a deactivated account from one that the authority has banned.
        is_deactivated = all(word in problem.detail.lower() for word in ("account", "deactivated"))
        kind = ACCOUNT_DEACTIVATED if is_deactivated else ACCOUNT_REJECTED
    # A request to validate a challenge that has just ended is called malformed.
    is_late = step is Step.VALIDATE and kind == "malformed"
    may_be_stale = kind in _LAGGING or is_late or (status == 404 and step is not None)
    return OrderFailed(kind, problem.reason, False, retry_after_s, may_be_stale)
