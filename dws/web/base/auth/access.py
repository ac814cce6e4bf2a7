"""The Authorization header of HTTP requests, and the responses to denied ones (RFC 6750)."""

import base64
import shlex
from collections.abc import Callable, Sequence
from typing import Final

from dws.access.policy import Denial, Reason
from dws.access.principal import FrontEnd, Principal
from dws.primitives.printable import printable
from dws.protocol.names import is_below
from dws.tenancy.config import top_folder
from dws.tenancy.records import BadToken
from dws.web.server.headers import HttpError

_NAME_MAX_CHARS: Final = 200
_TEXT_MAX_CHARS: Final = 2000
#: Browsers do not support Bearer. They prompt for a user name and password, and the token is the password.
_BASIC: Final = ("www-authenticate", 'Basic realm="dws", charset="UTF-8"')


def principal_of(authorization: Sequence[str], verify: Callable[[str], Principal], writes: bool) -> Principal:
    """Return the sender that Authorization headers prove, or raise HttpError. `verify` raises BadToken."""
    if len(authorization) > 1:
        raise _refused(400, "invalid_request", "the request has more than one Authorization header", writes)
    token = extract_token(authorization[0]) if authorization else ""
    try:
        return verify(token) if token else Principal(FrontEnd.HTTP)
    except BadToken as error:
        raise _refused(401, "invalid_token", f"the token {error}", writes, reason=error.reason) from None


def refusal_for(denial: Denial, writes: bool, names: Sequence[str], private: Sequence[str]) -> HttpError:
    """Return the response to a denial. The denied names and the `private` setting determine its advice."""
    if denial.reason is Reason.NO_CREDENTIAL:
        return _token_required(writes, names, private)
    text = printable(denial.text[:_TEXT_MAX_CHARS])
    if denial.reason is Reason.UNKNOWN_RECORD:
        return HttpError(503, text)
    if denial.reason is Reason.NO_CLUSTER_KEYS:
        return HttpError(403, text)
    description = "the token does not grant access to this path"
    return _refused(403, "insufficient_scope", description, writes, text, denial.logged)


def is_bearer(authorization: Sequence[str]) -> bool:
    """Return True for a Bearer token, which a browser never sends automatically, unlike Basic credentials."""
    return len(authorization) == 1 and authorization[0][:7].lower() == "bearer "


def extract_token(field: str) -> str:
    """Return the Bearer token, or the Basic password (the user name if that is empty), or "" if absent."""
    scheme, _, rest = field.strip().partition(" ")
    if scheme.lower() == "bearer":
        return rest.strip()
    if scheme.lower() != "basic":
        return ""
    try:
        name, _, password = base64.b64decode(rest.strip()).decode().partition(":")
    except ValueError:
        return ""
    return password or name


def _token_required(writes: bool, names: Sequence[str], private: Sequence[str]) -> HttpError:
    """Return the 401 response for a request without a token. It has no error code (RFC 6750, 3.1)."""
    if writes:
        what, prefixes = "requires a token with write access", [name[: name.rfind("/") + 1] for name in names]
    else:
        what = "is private and requires a token"
        prefixes = [prefix for prefix in private if any(is_below(name, prefix) for name in names)]
    if prefixes:
        flags = " ".join(
            f"--{'write' if writes else 'read'} {shlex.quote(_printable(it))}" for it in prefixes
        )
        advice = f"run `dws token {flags} --for 30d` on a host that has the cluster's keys"
    else:
        # The page is in a private bucket. A top-level file gets a placeholder, as / would open all buckets.
        prefix = f"/{top_folder(names[0])}/" if names[0].count("/") > 1 else "PREFIX"
        advice = f"run `dws access-key create NAME --read {shlex.quote(_printable(prefix))}`"
    text = (
        f"{_printable(names[0])} {what}. Send it as Authorization: Bearer TOKEN, or as the password in a"
        f" browser. To create one, {advice}"
    )
    reason = f"{names[0]} {what}, but the request has none"
    return HttpError(401, text, _challenges('Bearer realm="dws"', writes), reason=reason)


def _refused(
    status: int, code: str, description: str, writes: bool, text: str = "", reason: str = ""
) -> HttpError:
    """Build a refusal with a Bearer error code. The description goes into a header: use no double quotes."""
    bearer = f'Bearer realm="dws", error="{code}", error_description="{description}"'
    return HttpError(status, text or description, _challenges(bearer, writes or status != 401), reason=reason)


def _challenges(bearer: str, writes: bool) -> tuple[tuple[str, str], ...]:
    return (("www-authenticate", bearer), *(() if writes else (_BASIC,)))


def _printable(name: str) -> str:
    return printable(name[:_NAME_MAX_CHARS])
