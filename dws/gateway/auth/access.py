"""Token authorization for HTTP reads and writes, as pure functions.

If the cluster has security keys, every write requires a token, and so does every read of a private bucket or
of a prefix in the `private` setting. Without keys, all requests are allowed except reads of private pages,
because no valid token exists. Names are page names or /_dws/ paths, decoded once and without dot segments.
"""

import base64
import shlex
from collections.abc import Callable, Sequence
from typing import Final

from msgspec import Struct

from dws.protocol.names import is_below
from dws.tenancy.config import top_folder
from dws.tenancy.records import AccessKey, BadToken, Grant

_NAME_MAX_CHARS: Final = 200
#: Browsers do not support Bearer. They prompt for a user name and password, and the token is the password.
_BASIC: Final = ("www-authenticate", 'Basic realm="dws", charset="UTF-8"')


class Refusal(Struct, frozen=True):
    """A denied request: its status (400, 401 or 403), error message and WWW-Authenticate headers."""

    status: int
    text: str
    challenges: tuple[tuple[str, str], ...] = ()


class Credential(Struct, frozen=True):
    """What a valid token allows. `key` is its named access key, or None for a token from `dws token`."""

    grant: Grant
    key: AccessKey | None = None


#: Returns the credential of a token, or raises BadToken.
Verify = Callable[[str], Credential]


def check_access(
    writes: bool, protected: Sequence[str], authorization: Sequence[str], verify: Verify | None,
    private: Sequence[str] = (),
) -> Refusal | Credential:  # fmt: skip
    """Return the reason to deny a request that needs a token, or else the credential that allows it.

    Args:
        protected: The names that the request reads or writes, and that need a token. There is at least one.
        authorization: The values of all its Authorization headers.
        verify: The function that verifies a token, or None if the cluster has no keys.
        private: The prefixes of the `private` setting, for the advice in an error message.
    """
    if verify is None:
        return Refusal(
            403, f"{_printable(protected[0])} is private, and this server has no keys to verify access tokens"
        )
    if len(authorization) > 1:
        return _refused(400, "invalid_request", "the request has more than one Authorization header", writes)
    token = extract_token(authorization[0]) if authorization else ""
    if not token:
        return _token_required(writes, protected, private)
    try:
        credential = verify(token)
    except BadToken as error:
        return _refused(401, "invalid_token", f"the token {error}", writes)
    return check_grant(credential, writes, protected) or credential


def check_grant(credential: Credential, writes: bool, names: Sequence[str]) -> Refusal | None:
    """Return the reason why a credential may not read or write all of `names`, or None if it may."""
    grant = credential.grant
    is_allowed = grant.may_write if writes else grant.may_read
    denied = next((name for name in names if not is_allowed(name)), None)
    if denied is None:
        return None
    key = credential.key
    scope = f"its grants are {_printable(key.grants_text)}" if key else _describe_scope(grant, writes)
    text = f"the token does not grant access to {_printable(denied)}: {scope}"
    return _refused(403, "insufficient_scope", "the token does not grant access to this path", writes, text)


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


def _token_required(writes: bool, names: Sequence[str], private: Sequence[str]) -> Refusal:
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
    return Refusal(401, text, _challenges('Bearer realm="dws"', writes))


def _refused(status: int, code: str, description: str, writes: bool, text: str = "") -> Refusal:
    """Build a refusal with a Bearer error code. The description goes into a header: use no double quotes."""
    bearer = f'Bearer realm="dws", error="{code}", error_description="{description}"'
    return Refusal(status, text or description, _challenges(bearer, writes or status != 401))


def _challenges(bearer: str, writes: bool) -> tuple[tuple[str, str], ...]:
    return (("www-authenticate", bearer), *(() if writes else (_BASIC,)))


def _describe_scope(grant: Grant, writes: bool) -> str:
    verb, prefixes = ("write", grant.write) if writes else ("read", (*grant.write, *grant.read))
    return f"it may {verb} " + (
        f"only below {', '.join(map(_printable, prefixes))}" if prefixes else "nothing"
    )


def _printable(name: str) -> str:
    return "".join(each if each.isprintable() else ascii(each)[1:-1] for each in name[:_NAME_MAX_CHARS])
