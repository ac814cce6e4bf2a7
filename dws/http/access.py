"""Token authorization for HTTP reads and writes, as pure functions.

In a cluster with keys, every write requires a token, and so does every read below a private prefix. A cluster
without keys is open, except that nobody can read its private pages, because no valid token exists.

Names passed to this module are page names or paths below /_dws/, decoded once and without dot segments.
"""

import base64
import shlex
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final

from msgspec import Struct

from dws.names import is_below

if TYPE_CHECKING:
    from dws.http.tokens import Grant
    from dws.nodes.keys import Secret

_SHOWN_MAX: Final = 200
#: Browsers do not support Bearer. They prompt for a user name and password, and the token is the password.
_BASIC: Final = ("www-authenticate", 'Basic realm="dws", charset="UTF-8"')


class Refusal(Struct, frozen=True):
    """A denied request: its status (400, 401 or 403), error message and WWW-Authenticate headers."""

    status: int
    text: str
    challenges: tuple[tuple[str, str], ...] = ()


def is_private(name: str, private: Iterable[str]) -> bool:
    """Return True if `name` is below one of the `private` prefixes."""
    return any(is_below(name, prefix) for prefix in private)


def refusal(
    writes: bool,
    names: Sequence[str],
    authorization: Sequence[str],
    secrets: "Sequence[Secret] | None",
    private: Sequence[str],
    now: float,
) -> Refusal | None:
    """Return the reason to deny a request, or None if it is allowed.

    Args:
        names: Every name that the request reads or writes.
        authorization: The values of all its Authorization headers.
        secrets: The valid signing secrets, or None if the cluster has no keys.
        now: The current Unix time.
    """
    if writes:
        closed = list(names) if secrets is not None else []
    else:
        closed = [name for name in names if is_private(name, private)]
    if not closed:
        return None
    if secrets is None:
        return Refusal(
            403, f"{_shown(closed[0])} is private, and this server has no keys to check a token with"
        )
    if len(authorization) > 1:
        return _refused(400, "invalid_request", "the request has more than one Authorization", writes)
    token = _token_in(authorization[0]) if authorization else ""
    if not token:
        return _asked(writes, closed, private)
    # Imported lazily, because clusters without keys never need it.
    from dws.http.tokens import BadToken, check

    try:
        grant = check(token, secrets, now)
    except BadToken as error:
        return _refused(401, "invalid_token", f"the token {error}", writes)
    may = grant.may_write if writes else grant.may_read
    beyond = next((name for name in closed if not may(name)), None)
    if beyond is None:
        return None
    text = f"the token does not reach {_shown(beyond)}: {_reach(grant, writes)}"
    return _refused(403, "insufficient_scope", "the token does not reach so far", writes, text)


def is_bearer(authorization: Sequence[str]) -> bool:
    """Return True for a Bearer token, which a browser never sends automatically, unlike Basic credentials."""
    return len(authorization) == 1 and authorization[0][:7].lower() == "bearer "


def _token_in(field: str) -> str:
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


def _asked(writes: bool, names: Sequence[str], private: Sequence[str]) -> Refusal:
    """Return the 401 response for a request without a token. It has no error code (RFC 6750, 3.1)."""
    if writes:
        what, prefixes = "takes a token that may write there", [name[: name.rfind("/") + 1] for name in names]
    else:
        what = "is private: it takes a token"
        prefixes = [prefix for prefix in private if any(is_below(name, prefix) for name in names)]
    flags = " ".join(
        f"--{'write' if writes else 'read'} {shlex.quote(_shown(prefix))}" for prefix in prefixes
    )
    text = (
        f"{_shown(names[0])} {what}, as Authorization: Bearer TOKEN, or as the password that a browser asks"
        f" for. On a host with the cluster's keys `dws token {flags} --for 30d` makes one"
    )
    return Refusal(401, text, _challenges('Bearer realm="dws"', writes))


def _refused(status: int, code: str, told: str, writes: bool, text: str = "") -> Refusal:
    """Build a refusal with a Bearer error code. The description goes into a header: use no double quotes."""
    bearer = f'Bearer realm="dws", error="{code}", error_description="{told}"'
    return Refusal(status, text or told, _challenges(bearer, writes or status != 401))


def _challenges(bearer: str, writes: bool) -> tuple[tuple[str, str], ...]:
    return (("www-authenticate", bearer), *(() if writes else (_BASIC,)))


def _reach(grant: "Grant", writes: bool) -> str:
    """Describe the scope of a token for an error message."""
    verb, prefixes = ("write", grant.write) if writes else ("read", (*grant.write, *grant.read))
    return f"it may {verb} " + (f"below {', '.join(map(_shown, prefixes))} alone" if prefixes else "nothing")


def _shown(name: str) -> str:
    """Truncate `name` and escape its unprintable characters."""
    return "".join(each if each.isprintable() else ascii(each)[1:-1] for each in name[:_SHOWN_MAX])
