"""Access tokens, which grant read or write access to page prefixes over HTTP until they expire.

A token is a JSON Web Token (RFC 7519), signed with a key derived from a cluster secret. `kid` identifies the
secret, the `write` and `read` claims are lists of prefixes such as `/site/`, and `exp` is required. A token
without `iat` counts as older than any bucket. Error messages never contain any part of a token.
"""

from base64 import urlsafe_b64encode
from collections.abc import Iterable
from typing import Annotated, Any, Final

import jwt
import msgspec
from msgspec import Meta, Struct

from dws.auth.keys import Secret
from dws.errors import ConfigError
from dws.tenancy.records import BadToken, Grant

#: Enough for about 30 prefixes. HTTP servers and proxies accept at least 8 KiB of request headers.
TOKEN_MAX_CHARS: Final = 4096

_ALGORITHM: Final = "HS256"
#: A Unix timestamp, up to the year 9999.
_Time = Annotated[float, Meta(ge=0, lt=253_402_300_800)]


class _Claims(Struct, frozen=True):
    exp: _Time
    nbf: _Time = 0.0
    iat: _Time = 0.0
    write: tuple[str, ...] = ()
    read: tuple[str, ...] = ()


def issue(grant: Grant, secret: Secret) -> str:
    """Return a signed token for `grant`. Raise ConfigError if the token would be too long."""
    claims = {"write": grant.write, "read": grant.read, "exp": int(grant.until), "iat": grant.issued_at}
    nonempty = {name: value for name, value in claims.items() if value}
    token = jwt.encode(nonempty, _key_of(secret), algorithm=_ALGORITHM, headers={"kid": secret.key_id()})
    if len(token) > TOKEN_MAX_CHARS:
        raise ConfigError(
            f"the token would be too long: {len(token):,} characters (limit: {TOKEN_MAX_CHARS:,});"
            " create several tokens, or use a common parent folder as the prefix"
        )
    return token


def check(token: str, secrets: Iterable[Secret], now: float) -> Grant:
    """Verify a token against the valid `secrets` and return its permissions. Raise BadToken if invalid."""
    if len(token) > TOKEN_MAX_CHARS:
        raise BadToken(f"is longer than {TOKEN_MAX_CHARS} characters")
    try:
        header = jwt.get_unverified_header(token)
    except jwt.InvalidTokenError:
        raise BadToken("is malformed or truncated") from None
    if header.get("alg") != _ALGORITHM:
        raise BadToken("uses an unsupported signature algorithm")
    key = next((_key_of(secret) for secret in secrets if secret.key_id() == header.get("kid")), None)
    if key is None:
        raise BadToken("was signed by another cluster, or with a key that is no longer valid")
    claims = _claims(token, key)
    if now < claims.nbf:
        raise BadToken("is not valid yet")
    if now >= claims.exp:
        raise BadToken("has expired")
    return Grant(claims.write, claims.read, claims.exp, claims.iat)


def is_of_cluster(token: str, secrets: Iterable[Secret]) -> bool:
    """Return True if a token names one of these secrets as its key, whether or not it is valid now."""
    try:
        key_id = jwt.get_unverified_header(token).get("kid") if len(token) <= TOKEN_MAX_CHARS else None
    except jwt.InvalidTokenError:
        return False
    return any(secret.key_id() == key_id for secret in secrets)


def _key_of(secret: Secret) -> jwt.PyJWK:
    """Return the signing key as a JSON Web Key (RFC 7517), because PyJWT has deprecated plain bytes."""
    return jwt.PyJWK({"kty": "oct", "k": urlsafe_b64encode(secret.signing()).decode()}, _ALGORITHM)


def _claims(token: str, key: jwt.PyJWK) -> _Claims:
    # PyJWT's time checks are disabled, because `check` compares the times with the caller's clock.
    options: Any = {"require": ["exp"], "verify_exp": False, "verify_nbf": False, "verify_iat": False}
    try:
        claims = jwt.decode(token, key, algorithms=[_ALGORITHM], options=options)
        return msgspec.convert(claims, _Claims)
    except jwt.InvalidSignatureError:
        raise BadToken("has an invalid signature") from None
    except jwt.MissingRequiredClaimError:
        raise BadToken("has no expiry time (exp claim)") from None
    except (jwt.InvalidTokenError, msgspec.ValidationError):
        raise BadToken("has invalid claims") from None
