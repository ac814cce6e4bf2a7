"""The accounts in the zip file of `mc admin cluster iam export`, and the rights that their policies give.

A policy is evaluated for all keys below a prefix at once. Each question has a safe side: what is in doubt is
neither surely allowed nor surely denied. No error or repr contains a secret.
"""

import hashlib
import re
import zlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from datetime import datetime
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Annotated, Final, Literal, NamedTuple, TypeVar
from zipfile import ZIP_DEFLATED, ZIP_STORED, BadZipFile, ZipFile

import msgspec
from msgspec import Meta, Struct

from dws.errors import BadName, BadRequest
from dws.tenancy.validation import checked_key_name

LIST: Final = "s3:ListBucket"
_ARN: Final = "arn:aws:s3:::"
_USER_VARIABLE: Final = re.compile(r"\$\{aws:user(name|id)\}")
_NOT_LITERAL: Final = re.compile(r"[*?]|\$\{")
_OBJECT_ACTION: Final = re.compile(r"s3:((Get|Put|Delete)Object|Abort|ListMultipart|Bypass)")

_MEMBER_MAX_BYTES: Final = 16 << 20
_FILE_MAX_BYTES: Final = 32 << 20
_ENABLED: Final = ("enabled", "on")
#: The claims of a service account whose parent signed in through LDAP or OpenID.
_EXTERNAL_CLAIMS: Final = frozenset(("ldapUser", "sub", "roleArn"))
_Document = TypeVar("_Document")


class Statement(Struct, frozen=True, rename="pascal", forbid_unknown_fields=True):
    """A statement as MinIO exports it. An unknown field is an error, because it could be a restriction."""

    effect: Literal["Allow", "Deny"]
    sid: str = ""
    action: tuple[str, ...] | None = None
    not_action: tuple[str, ...] | None = None
    resource: tuple[str, ...] | None = None
    not_resource: tuple[str, ...] | None = None
    condition: dict[str, dict[str, tuple[str | int | bool, ...]]] | None = None


class Rule:
    """A statement as it applies to one user. A `path` is `BUCKET/` followed by the start of a key."""

    def __init__(self, statement: Statement, user: str) -> None:
        def resolved(text: object) -> str:
            return _USER_VARIABLE.sub(lambda _: user, str(text))

        self.is_deny = statement.effect == "Deny"
        self._statement = statement
        self.patterns = [resolved(it.removeprefix(_ARN)) for it in statement.resource or ("*",)]
        conditions = statement.condition or {}
        self._prefixes = [resolved(it) for it in conditions.get("StringLike", {}).get("s3:prefix", ())]
        # A condition on the listed prefix is the only one that a grant can express.
        has_other_condition = sum(map(len, conditions.values())) > bool(self._prefixes)
        self._is_in_doubt = has_other_condition or bool(statement.not_resource) or not statement.resource

    def names(self, action: str) -> bool:
        included, excluded = self._statement.action, self._statement.not_action or ()
        return (not included or _has_action(included, action)) and not _has_action(excluded, action)

    @property
    def is_administrative(self) -> bool:
        return any(it == "*" or it.startswith("admin:") for it in self._statement.action or ())

    def covers(self, action: str, path: str) -> bool:
        """Return True if the statement surely applies to everything below `path`."""
        if self._is_in_doubt or not self.names(action):
            return False
        bucket, _, start = path.partition("/")
        if self._prefixes and not (action == LIST and any(_covers(it, start) for it in self._prefixes)):
            return False
        if _OBJECT_ACTION.match(action):
            return any(_covers(it, path) for it in self.patterns)
        return any(_names_bucket(it, bucket) for it in self.patterns)

    def reach(self, action: str, bucket: str) -> Iterator[str]:
        """Yield paths in a bucket. The statement applies to nothing that is not below one of them."""
        root = f"{bucket}/"
        for pattern in self.patterns if self.names(action) else ():
            head = literal_start(pattern)
            may_match_root = head != pattern and root.startswith(head)
            if not _OBJECT_ACTION.match(action):
                if _names_bucket(pattern, bucket) or (may_match_root and "${" in pattern):
                    prefixes = self._prefixes if action == LIST else []
                    yield from (root + literal_start(it) for it in prefixes or [""])
            elif head.startswith(root):
                yield head
            elif may_match_root:
                yield root

    def obstacles(self) -> Iterator[str]:
        """Yield the parts of the statement that grants cannot express."""
        if self.is_deny:
            yield "a Deny statement"
        if self._statement.condition and self._is_in_doubt:
            yield "a condition"
        if self._statement.not_resource:
            yield "NotResource"
        for pattern in self.patterns:
            key = pattern.partition("/")[2]
            if "${" in pattern:
                yield f"the variable in {pattern}"
            elif key and not re.fullmatch(r"([^*?]+/)?\*+", key):
                yield f"the pattern {pattern}"


class Rights(NamedTuple):
    """What an account may do. Every layer must allow a request: the user's policies, and an inline policy."""

    layers: tuple[tuple[Rule, ...], ...]

    @property
    def rules(self) -> list[Rule]:
        return [rule for layer in self.layers for rule in layer]

    @property
    def _allowing(self) -> list[list[Rule]]:
        return [[rule for rule in layer if not rule.is_deny] for layer in self.layers]

    @property
    def may_administer(self) -> bool:
        return all(any(it.is_administrative for it in layer) for layer in self._allowing)

    @property
    def has_bucket_wildcard(self) -> bool:
        """True if the account may use buckets that no policy names, such as new ones."""
        return all(
            any(_NOT_LITERAL.search(it.partition("/")[0]) for rule in layer for it in rule.patterns)
            for layer in self._allowing
        )

    def surely_allows(self, action: str, path: str) -> bool:
        is_allowed = all(any(it.covers(action, path) for it in layer) for layer in self._allowing)
        return is_allowed and not self.may_deny(action, path)

    def may_deny(self, action: str, path: str) -> bool:
        """Return True if a Deny statement may apply to anything below `path`."""
        bucket = path.partition("/")[0]
        denied = (it for rule in self.rules if rule.is_deny for it in rule.reach(action, bucket))
        return any(it.startswith(path) or path.startswith(it) for it in denied)

    def reach(self, action: str, bucket: str) -> list[str]:
        """Return paths in a bucket. The action is allowed for nothing that is not below one of them."""
        layers = [
            tuple(it for rule in layer for it in rule.reach(action, bucket)) for layer in self._allowing
        ]
        return [
            path
            for path in sorted({it for layer in layers for it in layer})
            if all(map(path.startswith, layers))
            and not any(it.is_deny and it.covers(action, path) for it in self.rules)
        ]


def scope_of(action: str, path: str) -> str:
    """Return the path for which MinIO checks an action: `path` itself, or that of its bucket."""
    return path if action == LIST or _OBJECT_ACTION.match(action) else f"{path.partition('/')[0]}/"


def literal_start(pattern: str) -> str:
    return _NOT_LITERAL.split(pattern, 1)[0]


def _has_action(patterns: tuple[str, ...], action: str) -> bool:
    is_implied = action == "s3:GetObject" and "s3:GetObjectVersion" in patterns
    return is_implied or any(_matches(it, action) for it in patterns)


def _names_bucket(pattern: str, bucket: str) -> bool:
    # Unlike AWS, MinIO also applies `BUCKET/*` to the bucket itself.
    return pattern == bucket or _matches(pattern, f"{bucket}/")


def _covers(pattern: str, start: str) -> bool:
    # A question mark is one byte in some versions of MinIO, and one character in others.
    is_certain = "${" not in pattern and ("?" not in pattern or start.isascii())
    return is_certain and pattern.endswith("*") and _matches(pattern, start)


def _matches(pattern: str, text: str) -> bool:
    return fnmatchcase(text, pattern.replace("[", "[[]"))


_ROOT_RULES: Final = (Rule(Statement("Allow", action=("*",), resource=("*",)), ""),)


@dataclass(frozen=True)
class Account:
    """A user or a service account.

    Attributes:
        policies: The names of its policies, for messages.
        why_inactive: Why MinIO refuses all of its requests, or "".
        unlisted_parent: Its parent, if the export lacks that user, as it lacks the root user.
        is_external: True if its parent comes from LDAP or OpenID, whose rules the export lacks.
    """

    id: str
    secret: str = field(repr=False)
    rights: Rights
    policies: tuple[str, ...] = ()
    expires_at: float = 0.0
    why_inactive: str = ""
    unlisted_parent: str = ""
    is_external: bool = False

    @property
    def key_name(self) -> str:
        """The name of its access key in dws, which is the id if that is a valid name."""
        try:
            return checked_key_name(self.id)
        except BadName:
            digest = hashlib.sha256(self.id.encode()).hexdigest()[:8]
            return f"key-{re.sub('[^A-Za-z0-9]', '-', self.id)[:40]}-{digest}"


@dataclass(frozen=True)
class Export:
    path: Path
    accounts: list[Account]

    def credentials_of(self, name: str) -> tuple[str, str]:
        """Return the id and the secret of the account with this key name. Raises BadRequest."""
        for account in self.accounts:
            if account.key_name == name:
                return account.id, account.secret
        raise BadRequest(f"{self.path} has no account {name!r}; use the id in MinIO as the name of the key")


class _Policy(Struct, rename="pascal"):
    version: str = ""
    statement: list[Statement] | None = None


class _User(Struct, rename="camel"):
    secret_key: str
    status: str


class _ServiceAccount(_User):
    parent: str
    session_policy: _Policy | None
    groups: list[str] | None = None
    claims: dict[str, object] | None = None
    expiration: Annotated[datetime, Meta(tz=True)] | None = None


class _Group(Struct):
    status: str
    members: list[str] | None = None


class _Mapping(Struct):
    policy: str


def read_export(path: Path) -> Export:
    """Read all accounts. Raises BadRequest unless the file is a complete export, even a repacked one."""
    try:
        if path.is_dir():
            raise BadZipFile("it is a directory")
        if path.stat().st_size > _FILE_MAX_BYTES:
            raise BadZipFile(f"it is larger than {_FILE_MAX_BYTES >> 20} MiB")
        with ZipFile(path) as archive:
            return Export(path, _Directory(archive).accounts())
    # zipfile raises RuntimeError for an encrypted member, and the others for various kinds of damage.
    except (OSError, BadZipFile, zlib.error, EOFError, RuntimeError, ValueError) as error:
        cause = error.strerror if isinstance(error, OSError) else str(error)
        # Some of zipfile's messages go on to quote raw bytes of the file.
        cause = re.split(" b['\"]", cause or "it is damaged")[0]
        raise BadRequest(
            f"cannot read the IAM export {path}: {cause}. Pass the zip file that"
            " `mc admin cluster iam export ALIAS` writes"
        ) from None


def _member(archive: ZipFile, name: str, kind: type[_Document]) -> _Document:
    found = [it for it in archive.infolist() if re.split(r"[/\\]", it.filename)[-1] == name]
    if len(found) != 1:
        raise BadZipFile(f"it has {'more than one' if found else 'no'} {name}")
    # Only these methods can be unpacked in bounded memory.
    if found[0].compress_type not in (ZIP_STORED, ZIP_DEFLATED):
        raise BadZipFile(f"{name} has an unsupported compression method")
    with archive.open(found[0].filename) as file:
        content = file.read(_MEMBER_MAX_BYTES + 1)
    if len(content) > _MEMBER_MAX_BYTES:
        raise BadZipFile(f"{name} is larger than {_MEMBER_MAX_BYTES >> 20} MiB")
    try:
        return msgspec.json.decode(content, type=kind)
    except msgspec.DecodeError as error:
        raise BadZipFile(f"{name} is invalid ({error})") from None


class _Directory:
    """The documents of an export. All are required, because a missing one could have held a Deny."""

    def __init__(self, archive: ZipFile) -> None:
        self._users = _member(archive, "users.json", dict[str, _User])
        self._services = _member(archive, "svcaccts.json", dict[str, _ServiceAccount])
        self._groups = _member(archive, "groups.json", dict[str, _Group])
        self._policies = _member(archive, "policies.json", dict[str, _Policy])
        self._of_group, of_user, of_external_user = (
            _member(archive, f"{it}_mappings.json", dict[str, _Mapping])
            for it in ("group", "user", "stsuser")
        )
        self._of_user = of_external_user | of_user

    def accounts(self) -> list[Account]:
        users = [self._account(name, it, name, ()) for name, it in self._users.items()]
        return users + [self._service_account(name, it) for name, it in self._services.items()]

    def _account(self, key_id: str, login: _User, user: str, more_groups: Iterable[str]) -> Account:
        groups = {name: it for name, it in self._groups.items() if user in (it.members or ())}
        # In MinIO, a disabled group also takes away the other policies of its members.
        states = {"it": login.status, f"its user {user}": self._users.get(user, login).status}
        states |= {f"its group {name}": it.status for name, it in groups.items()}
        why_inactive = next((f"{who} is disabled" for who, it in states.items() if it not in _ENABLED), "")
        mappings = (self._of_user.get(user), *map(self._of_group.get, (*groups, *more_groups)))
        attached = {name.strip() for it in mappings if it for name in it.policy.split(",")}
        names = tuple(sorted(attached & self._policies.keys()))
        rules = tuple(Rule(it, user) for name in names for it in self._policies[name].statement or ())
        return Account(key_id, login.secret_key, Rights((rules,)), names, why_inactive=why_inactive)

    def _service_account(self, key_id: str, service: _ServiceAccount) -> Account:
        groups = (it for it in service.groups or () if self._groups.get(it, service).status in _ENABLED)
        account = self._account(key_id, service, service.parent, groups)
        if not _EXTERNAL_CLAIMS.isdisjoint(service.claims or ()):
            account = replace(account, is_external=True)
        elif service.parent not in self._users:
            rights, names = Rights((_ROOT_RULES,)), ("the root user's",)
            account = replace(account, rights=rights, policies=names, unlisted_parent=service.parent)
        if (inline := service.session_policy) and inline != _Policy():
            rules = tuple(Rule(it, service.parent) for it in inline.statement or ())
            rights = Rights((*account.rights.layers, rules))
            account = replace(account, rights=rights, policies=(*account.policies, "inline"))
        # MinIO writes the year 1 or 1970 for an account that never expires.
        return replace(
            account, expires_at=max(service.expiration.timestamp(), 0) if service.expiration else 0
        )
