"""The parser of S3 bucket policies. A supported statement lets everyone read objects or list a key prefix."""

import json
import re
from collections.abc import Iterable, Sequence
from typing import Final

from dws.access.public_access import PublicAccess
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.json_documents import parse_object

_MALFORMED: Final = "MalformedPolicy"
ARN: Final = "arn:aws:s3:::"
_REQUIRED: Final = ("Effect", "Principal", "Action", "Resource")
EVERYONE: Final = ("*", {"AWS": "*"}, {"AWS": ["*"]})
GET: Final = "s3:GetObject"
LIST: Final = "s3:ListBucket"
#: This action needs no setting: anyone may ask for the location of a bucket that is open in any part.
LOCATE: Final = "s3:GetBucketLocation"
#: Shows that a folder is open over HTTP because `/` is. Tools such as `mc` call a bucket without a policy
#: private. They also edit a policy and write it back, so this action grants nothing.
BY_DEFAULT: Final = "dws:PublicByDefault"
_ACTIONS: Final = {action.lower(): action for action in (GET, LIST, LOCATE, BY_DEFAULT)}
_SUPPORTED: Final = (
    f"A policy can only let everyone download ({GET}) and list ({LIST}). For uploads and other rights,"
    " use a presigned URL or `dws access-key create`"
)
#: Neither is supported. Servers disagree on whether `?` is a byte or a character, and visitors have no name.
PLACEHOLDER: Final = re.compile(r"\?|\$\{[^}]*\}?")
#: The starts of the actions that change objects, and of those that come with them in `mc anonymous set`.
WRITES: Final = ("*", "s3:*", "s3:put", "s3:delete", "s3:abort", "s3:listmulti", "s3:listbucketmulti")


class UnsupportedPolicy(S3Error):
    """A valid policy says something that dws cannot apply. `what` names that part."""

    def __init__(self, what: str, remedy: str = _SUPPORTED) -> None:
        super().__init__("NotImplemented", f"{what} is not supported in a bucket policy. {remedy}")
        self.what = what


def parse_policy(data: bytes, bucket: str) -> tuple[PublicAccess, str]:
    """Return what a policy opens to everyone, and the text to store for display. Raises S3Error."""
    document = parse_object(data, _MALFORMED)
    access = public_access(document, bucket)
    statements = [it for it in as_list(document["Statement"]) if not _is_only_report(it)]
    if statements != as_list(document["Statement"]):
        document["Statement"] = statements
    return access, _compact(document) if any(access) else ""


def allow_everyone(action: str | Sequence[str], resource: str | Sequence[str]) -> dict[str, object]:
    return dict(zip(_REQUIRED, ("Allow", "*", action, resource), strict=True))


def policy_for(access: PublicAccess, bucket: str) -> str:
    """Return a policy that grants exactly `access`, in the layout that `mc anonymous` writes."""
    statements = [allow_everyone([LOCATE], [ARN + bucket])]
    if prefixes := access.listable:
        limit = {} if "" in prefixes else {"Condition": {"StringEquals": {"s3:prefix": prefixes}}}
        statements.append(allow_everyone([LIST], [ARN + bucket]) | limit)
    if access.resources:
        statements.append(allow_everyone([GET], [f"{ARN}{bucket}/{it}" for it in access.resources]))
    return policy_text(statements)


def policy_text(statements: Iterable[object]) -> str:
    return _compact({"Version": "2012-10-17", "Statement": list(statements)})


def public_access(policy: dict[str, object], bucket: str) -> PublicAccess:
    """Return what a policy opens to everyone. Raises S3Error if it says anything else."""
    labels = [value for name, value in policy.items() if name in ("Version", "Id")]
    if (
        len(labels) + 1 != len(policy)
        or not policy.get("Statement")
        or not all(type(it) is str for it in labels)
    ):
        raise S3Error(_MALFORMED, "a policy must have a Statement, and may have a Version and an Id")
    statements = as_list(policy["Statement"])
    access = PublicAccess.union([access_of(statement, bucket) for statement in statements])
    if not (any(access) or any(map(_is_only_report, statements))):
        raise UnsupportedPolicy(f"{LOCATE} on its own")
    return access


def _is_only_report(statement: object) -> bool:
    return isinstance(statement, dict) and as_list(statement["Action"]) == [BY_DEFAULT]


def access_of(statement: object, bucket: str) -> PublicAccess:
    """Return what one statement opens to everyone. Raises S3Error if it says anything else."""
    if not isinstance(statement, dict) or not isinstance(statement.get("Sid", ""), str):
        raise S3Error(_MALFORMED, "each Statement must be a JSON object, and its Sid a string")
    if other := statement.keys() - {"Sid", "Condition", *_REQUIRED}:
        raise UnsupportedPolicy(min(other)[:40])
    if missing := [name for name in _REQUIRED if not statement.get(name)]:
        raise S3Error(_MALFORMED, f"a Statement has no {missing[0]}")
    if statement["Effect"] != "Allow":
        raise UnsupportedPolicy(f"the Effect {statement['Effect']!r:.40}, which is not exactly 'Allow',")
    if statement["Principal"] not in EVERYONE:
        raise UnsupportedPolicy('a Principal other than "*"')
    named, resources = _texts(statement, "Action"), _texts(statement, "Resource")
    if unknown := [each for each in named if each.lower() not in _ACTIONS]:
        remedy = (
            _instead_of_writes(bucket) if any(it.lower().startswith(WRITES) for it in unknown) else _SUPPORTED
        )
        raise UnsupportedPolicy(f"the action {unknown[0][:80]!r}", remedy)
    actions = {_ACTIONS[each.lower()] for each in named}
    if "Condition" in statement and actions != {LIST}:
        raise UnsupportedPolicy(f"a Condition for an action other than {LIST}")
    objects = [each for each in resources if each != ARN + bucket]
    if GET in actions and not objects:
        raise S3Error(_MALFORMED, f"{GET} needs a Resource that names objects, such as {ARN}{bucket}/*")
    if LIST in actions and ARN + bucket not in resources:
        raise S3Error(_MALFORMED, f"{LIST} needs the Resource {ARN}{bucket}")
    return PublicAccess.of(
        tuple(_pattern_in(each, f"{ARN}{bucket}/") for each in objects) if GET in actions else (),
        listable_prefixes(statement.get("Condition", {})) if LIST in actions else (),
    )


def listable_prefixes(condition: object) -> tuple[str, ...]:
    """Return the key prefixes to which a Condition limits listings.

    An exact prefix also allows longer ones, because its own listing already has all their keys.
    """
    if condition == {}:
        return ("",)
    match list(condition.items()) if isinstance(condition, dict) else None:
        case [("StringEquals" | "StringLike" as operator, dict(keys))] if list(keys) == ["s3:prefix"]:
            wildcard = "*" if operator == "StringLike" else ""
            prefixes = tuple(each.removesuffix(wildcard) for each in _texts(keys, "s3:prefix"))
            if all(each.isprintable() and not ("*" in each or PLACEHOLDER.search(each)) for each in prefixes):
                return prefixes
    raise UnsupportedPolicy(
        "a Condition other than one StringEquals or StringLike with plain s3:prefix values"
    )


def _pattern_in(resource: str, start: str) -> str:
    what = f"the Resource {resource[:200]!r}"
    if not (resource.startswith(start) and resource.isprintable()):
        raise S3Error(_MALFORMED, f"{what} must start with {start}")
    if PLACEHOLDER.search(resource):
        raise UnsupportedPolicy(f"{what}, which has a ? or a variable,", "Use * or name each object")
    if resource == start:
        raise UnsupportedPolicy(f"{what}, which names no object,", "Add * to open all objects")
    return resource.removeprefix(start)


def _instead_of_writes(bucket: str) -> str:
    return (
        "Anonymous uploads are never allowed. For public downloads, run `mc anonymous set download"
        f" ALIAS/{bucket}` or `dws bucket set {bucket} --public`. For uploads, run `dws access-key create"
        f" NAME --objects /{bucket}/`, and use that key or a presigned URL"
    )


def _texts(statement: dict[str, object], name: str) -> list[str]:
    values = as_list(statement[name])
    if len(texts := [each for each in values if isinstance(each, str)]) < len(values):
        raise S3Error(_MALFORMED, f"{name} must be a string or a list of strings")
    return texts


def as_list(value: object) -> list[object]:
    return value if isinstance(value, list) else [value]


def _compact(document: object) -> str:
    return json.dumps(document, separators=(",", ":"))
