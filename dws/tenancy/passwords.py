"""Site passwords as settings: the rules for their values, and how they are hashed."""

import hashlib
import hmac
import re
import unicodedata
from base64 import b64decode, b64encode
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from dws.errors import BadRequest
from dws.protocol.names import check_path
from dws.tenancy.config import ClusterConfig
from dws.tenancy.records import ROOT, Domain, SitePassword
from dws.tenancy.records.proxies import DOMAIN_SCOPES, domain_scope
from dws.tenancy.validation import checked_prefixes

#: The start of the audit detail for a password that protects a prefix which had none.
FIRST_MARK: Final = "first "
_USER_MAX_BYTES: Final = 128
_PASSWORD_MAX_BYTES: Final = 1024
#: A scrypt hash in the PHC string format. The salt and the hash follow in Base64 without padding.
_SCRYPT_START: Final = "$scrypt$ln=14,r=8,p=1$"
_SCRYPT: Final = re.compile(re.escape(_SCRYPT_START) + r"([A-Za-z0-9+/]{22})\$([A-Za-z0-9+/]{43})")
#: The cost is the first group. The last character of the salt has four unused bits.
_BCRYPT: Final = re.compile(r"\$2[aby]\$([0-9]{2})\$[./A-Za-z0-9]{21}[.Oeu][./A-Za-z0-9]{31}")
#: The highest is Caddy's default, at which one check takes about a second. Each step doubles the time.
_BCRYPT_COSTS: Final = range(4, 15)
_BCRYPT_PASSWORD_MAX_BYTES: Final = 72


class PasswordInfo(Struct, frozen=True, order=True):
    """A user who has a password for a prefix, or with `previews` only for its previews.

    The prefix is a folder such as `/shop/`, or `git.example.org/admin/` on a domain that has only proxies.
    `urls` has the addresses on the cluster's domains that ask for it, such as `shop.example.org/admin/`.
    `exempt` has the paths below the prefix that a rule exempts, such as `shop.example.org/admin/hook/*`.
    """

    prefix: str
    user: str
    previews: bool
    set_at: float
    urls: tuple[str, ...] = ()
    exempt: tuple[str, ...] = ()

    @classmethod
    def of(cls, record: SitePassword) -> "PasswordInfo":
        return cls(shown_prefix(record.prefix), record.user, record.previews, record.set_at)


def password_infos(config: ClusterConfig) -> list[PasswordInfo]:
    """Return all site passwords, sorted by prefix and user, without their addresses."""
    records = (it for each in config.passwords.values() for it in each.users.values())
    return sorted(PasswordInfo.of(it) for it in records)


def password_prefix(domain: Domain, path: str) -> str:
    """Return the prefix whose passwords protect a URL path, which has no trailing slash."""
    return f"{domain.prefix[:-1]}{path}/" if domain.prefix else domain_scope(domain.host, path)


def overlap(first: str, second: str) -> bool:
    """Return True if one of two prefixes contains the other."""
    return first.startswith(second) or second.startswith(first)


def protected_prefixes(passwords: Iterable[PasswordInfo | SitePassword]) -> list[str]:
    """Return the prefixes with passwords, which a backup stores among its private prefixes."""
    return sorted({it.prefix for it in passwords if not it.previews and is_folder_prefix(it.prefix)})


def checked_prefix(text: str) -> str:
    """Return the prefix of a site password in the form `/shop/`. Raises BadName."""
    [prefix] = checked_prefixes([text])
    if prefix != ROOT:
        check_path("", prefix[:-1])
    return prefix


def shown_prefix(prefix: str) -> str:
    """Return a stored prefix as people type it: `git.example.org/admin/` if it belongs to a domain."""
    return prefix.removeprefix(DOMAIN_SCOPES)


def is_folder_prefix(prefix: str) -> bool:
    """Return False for the stored or shown prefix of a password that belongs to a domain."""
    return shown_prefix(prefix).startswith("/")


def checked_user(text: str) -> str:
    """Return a user name as browsers send it. Raises BadRequest."""
    # The message quotes nothing, because the text may be USER:PASSWORD.
    if ":" in text:
        raise BadRequest("a user name cannot contain a colon; give the password separately")
    return _checked("user name", text.strip(), _USER_MAX_BYTES)


def checked_password(text: str) -> str:
    """Return a password as browsers send it. Raises BadRequest."""
    if text.strip() not in ("", text):
        raise BadRequest("a password cannot begin or end with a space or a line break")
    if _BCRYPT.fullmatch(text.rpartition(":")[2]) or _SCRYPT.fullmatch(text):
        raise BadRequest("the password is a hash; pass it with --hash, or as `password_hash` in Python")
    return _checked("password", text.strip(), _PASSWORD_MAX_BYTES)


def _checked(what: str, text: str, max_bytes: int) -> str:
    if not text:
        raise BadRequest(f"the {what} is empty")
    if not text.isprintable() or "\N{REPLACEMENT CHARACTER}" in text:
        raise BadRequest(f"the {what} must be one line of UTF-8 text without invisible characters")
    if len(text.encode()) > max_bytes:
        raise BadRequest(f"the {what} is too long (limit: {max_bytes:,} bytes)")
    return unicodedata.normalize("NFC", text)


def hash_password(password: str, salt: bytes) -> bytes:
    """Return a password's scrypt hash. This takes 16 MiB and about 50 ms, so keep it off an event loop."""
    return hashlib.scrypt(password.encode(), salt=salt, n=1 << 14, r=8, p=1, dklen=32)


def matches(record: SitePassword, password: str) -> bool:
    """Return True if a password is that of a record. This takes up to a second."""
    if not _is_usable_bcrypt(record.scrypt.decode("latin-1")):
        return hmac.compare_digest(hash_password(password, record.salt), record.scrypt)
    import bcrypt  # loaded on demand, because most clusters have no such hash

    return bcrypt.checkpw(password.encode()[:_BCRYPT_PASSWORD_MAX_BYTES], record.scrypt)


def hash_of(record: SitePassword) -> str:
    """Return a record's hash as the text that `checked_hash` returns."""
    if not record.salt:
        return record.scrypt.decode("latin-1")
    return _SCRYPT_START + "$".join(b64encode(it).decode().rstrip("=") for it in (record.salt, record.scrypt))


def with_hash(record: SitePassword, text: str) -> SitePassword:
    """Return a record with a hash in the form that `checked_hash` returns."""
    if found := _SCRYPT.fullmatch(text):
        return replace(record, salt=b64decode(f"{found[1]}=="), scrypt=b64decode(f"{found[2]}="))
    return replace(record, salt=b"", scrypt=text.encode())


def checked_hash(text: str, user: str) -> str:
    """Return a user's hash from dws, from Caddy, or from a line of htpasswd. Raises BadRequest.

    The messages quote nothing, because the text may be a password.
    """
    name, _, hashed = text.strip().rpartition(":")
    with suppress(ValueError):  # Caddy before 2.6 wraps its hashes in Base64
        hashed = b64decode(hashed, validate=True).decode("ascii")
    if _SCRYPT.fullmatch(hashed) or _is_usable_bcrypt(hashed):
        if name and unicodedata.normalize("NFC", name) != user:
            raise BadRequest(f"the hash must be one line of htpasswd, and that of the user {user}")
        return hashed
    if found := _BCRYPT.fullmatch(hashed):
        problem = f"has the bcrypt cost {found[1]} (limits: {_BCRYPT_COSTS[0]} and {_BCRYPT_COSTS[-1]})"
    elif hashed.startswith(("$apr1$", "$1$", "$5$", "$6$", "{SHA}", "{SSHA}")):
        problem = "is an MD5 or SHA hash, which is too quick to guess"
    else:
        problem = "is not a whole bcrypt hash or one from dws; in a shell, put it in single quotes"
    raise BadRequest(f"the hash of {user} {problem}. Make a new one with `dws password hash`")


def checked_hashes(hashes: Mapping[str, str]) -> dict[str, str]:
    """Return the normalized user names and hashes of a domain's rule. Raises BadRequest."""
    return {checked_user(user): checked_hash(text, checked_user(user)) for user, text in hashes.items()}


def _is_usable_bcrypt(text: str) -> bool:
    return (found := _BCRYPT.fullmatch(text)) is not None and int(found[1]) in _BCRYPT_COSTS
