"""The translation of an account's rights in MinIO to the grants of an access key. There is no I/O."""

from collections.abc import Iterable
from enum import IntEnum
from typing import Final, NamedTuple

from dws.backup.importing.iam_policies import Rights, literal_start
from dws.errors import BadName
from dws.tenancy.validation import checked_prefixes, is_bucket


class Level(IntEnum):
    """The grants of an access key. Each includes the ones before it."""

    READ = 1
    OBJECTS = 2
    WRITE = 3


#: The grant of each prefix, such as `/media/`.
Grants = dict[str, Level]


def _actions(level: Level, names: str) -> dict[str, Level]:
    return {f"s3:{name}": level for name in names.split()}


#: A policy must allow these for a grant. In MinIO, too, they include the old versions of an object.
_REQUIRED: Final = (
    _actions(Level.READ, "GetObject ListBucket")
    | _actions(Level.OBJECTS, "PutObject DeleteObject")
    | _actions(Level.WRITE, "PutObjectRetention PutObjectLegalHold")
)
_REQUIRED_FOR_BUCKET: Final = _REQUIRED | _actions(
    Level.WRITE,
    "CreateBucket DeleteBucket PutBucketPolicy DeleteBucketPolicy PutBucketVersioning PutBucketTagging"
    " PutLifecycleConfiguration PutBucketObjectLockConfiguration",
)
#: These come with a grant, and give no further access to content. A policy only must not deny them.
_INCLUDED: Final = (
    _actions(
        Level.READ,
        "GetObjectVersion GetObjectTagging GetObjectVersionTagging GetObjectAttributes GetObjectRetention"
        " GetObjectVersionAttributes GetObjectLegalHold ListMultipartUploadParts ListBucketVersions"
        " ListBucketMultipartUploads GetBucketLocation GetBucketPolicy GetBucketPolicyStatus GetBucketCors"
        " GetBucketTagging GetBucketVersioning GetLifecycleConfiguration GetBucketObjectLockConfiguration",
    )
    | _actions(
        Level.OBJECTS,
        "DeleteObjectVersion AbortMultipartUpload PutObjectTagging PutObjectVersionTagging"
        " DeleteObjectTagging DeleteObjectVersionTagging",
    )
    | _actions(Level.WRITE, "PutBucketCors DeleteBucketCors")
)
#: The rights whose loss is reported. Any grant lets CreateBucket succeed for an existing bucket.
_REPORTED: Final = {
    action: level for action, level in _REQUIRED_FOR_BUCKET.items() if action != "s3:CreateBucket"
} | _actions(Level.OBJECTS, "PutObjectTagging DeleteObjectTagging")


class Translation(NamedTuple):
    """The grants that stay within an account's rights.

    Attributes:
        lost: The actions that `grants` may lack, by prefix.
        wider: The grants that would also allow those actions, and with them more than MinIO did.
    """

    grants: Grants
    lost: dict[str, list[str]]
    wider: Grants


def translate(rights: Rights, buckets: Iterable[str]) -> Translation:
    """Return grants in these buckets only, whatever wildcards the policies have."""
    grants: Grants = {}
    lost: dict[str, list[str]] = {}
    for bucket in sorted(filter(is_bucket, buckets)):
        reach = [(action, path) for action in _REPORTED for path in rights.reach(action, bucket)]
        # A pattern such as `*/shared/*` covers that folder in every bucket.
        starts = (literal_start(it.partition("/")[2]) for rule in rights.rules for it in rule.patterns)
        paths = {path for _, path in reach} | {f"{bucket}/{it}" for it in starts if reach}
        for prefix in filter(_is_prefix, {f"/{it.removesuffix('/')}/" for it in paths}):
            if level := next((it for it in reversed(Level) if _permits(rights, it, prefix[1:])), None):
                grants[prefix] = level
        for action, path in reach:
            if not includes(grants, f"/{path}", _REPORTED[action]):
                lost.setdefault(_folder_of(path), []).append(action)
    needed = {prefix: max(_REPORTED[it] for it in actions) for prefix, actions in lost.items()}
    return Translation(_outermost(grants), lost, _outermost(grants | needed))


def includes(grants: Grants, name: str, level: Level) -> bool:
    return any(name.startswith(prefix) and granted >= level for prefix, granted in grants.items())


def _permits(rights: Rights, level: Level, path: str) -> bool:
    required = _REQUIRED_FOR_BUCKET if path.count("/") == 1 else _REQUIRED
    is_allowed = all(rights.surely_allows(it, path) for it in required if required[it] <= level)
    return is_allowed and not any(rights.may_deny(it, path) for it in _INCLUDED if _INCLUDED[it] <= level)


def _outermost(grants: Grants) -> Grants:
    kept: Grants = {}
    for prefix, level in sorted(grants.items()):
        if not includes(kept, prefix, level):
            kept[prefix] = level
    return kept


def _folder_of(path: str) -> str:
    """Return the prefix of the innermost folder around a path, or else that of its bucket."""
    folder = f"/{path.rpartition('/')[0]}/"
    return folder if _is_prefix(folder) else f"/{path.partition('/')[0]}/"


def _is_prefix(text: str) -> bool:
    """Return True if a grant can have exactly this prefix. Normalizing `/a/./` would widen it."""
    try:
        return checked_prefixes([text]) == (text,)
    except BadName:
        return False
