"""S3 bucket policies. A supported statement lets everyone read or list a bucket or a key prefix."""

import json
import re
from typing import Final

from dws.access.visibility import Visibility, is_listable, published_at
from dws.protocol.limits import KIB
from dws.web.s3.context.request import S3Request
from dws.web.s3.context.responses import respond_xml
from dws.web.s3.context.storage import Storage
from dws.web.s3.operations.bucket_settings import read_settings
from dws.web.s3.operations.visibility import PublicAccess, publish
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.json_documents import parse_object
from dws.web.s3.wire.xml import fields

_POLICY_MAX_BYTES: Final = 20 * KIB
_MALFORMED: Final = "MalformedPolicy"
_ARN: Final = "arn:aws:s3:::"
_REQUIRED: Final = ("Effect", "Principal", "Action", "Resource")
_EVERYONE: Final = ("*", {"AWS": "*"}, {"AWS": ["*"]})
_GET: Final = "s3:GetObject"
_LIST: Final = "s3:ListBucket"
#: This action needs no setting: anyone may ask for the location of a bucket that is open in any part.
_LOCATE: Final = "s3:GetBucketLocation"
#: Shows that the HTTP gateway serves an undecided folder. Tools such as `mc` call a bucket without a policy
#: private. They also edit a policy and write it back, so this action grants nothing.
_BY_DEFAULT: Final = "dws:PublicByDefault"
_ACTIONS: Final = {action.lower(): action for action in (_GET, _LIST, _LOCATE, _BY_DEFAULT)}
#: A key prefix and the final wildcard. Other wildcards and policy variables are not supported.
_PREFIX: Final = re.compile(r"((?:[^*?$]|\$(?!\{))*)\*")


async def get_policy(storage: Storage, request: S3Request) -> None:
    settings = await read_settings(storage, request)
    if not (policy := settings.policy):
        found = request.permissions.visibility(request.bucket)
        # Only a named key can close the folder, so other senders could not act on the report.
        is_by_default = found is Visibility.UNDECIDED and request.sender.key is not None
        if not (found is Visibility.PUBLIC or is_by_default):
            raise S3Error("NoSuchBucketPolicy", f"the bucket {request.bucket!r} has no policy")
        action = _BY_DEFAULT if is_by_default else _GET
        grants: list[tuple[object, str]] = [(action, f"{_ARN}{request.bucket}/*")]
        if "" in settings.listable_prefixes:
            grants.append(([_LOCATE, _LIST], _ARN + request.bucket))
        statements = [dict(zip(_REQUIRED, ("Allow", "*", *grant), strict=True)) for grant in grants]
        policy = _compact({"Version": "2012-10-17", "Statement": statements})
    request.respond(200, [("content-type", "application/json")], policy.encode())


async def put_policy(storage: Storage, request: S3Request) -> None:
    document = parse_object(await request.body.whole(_POLICY_MAX_BYTES), _MALFORMED)
    access = public_access(document, request.bucket)
    statements = [it for it in _as_list(document["Statement"]) if not _is_only_report(it)]
    if statements != _as_list(document["Statement"]):
        document["Statement"] = statements
    await publish(storage, request, access, _compact(document) if any(access) else "")
    request.respond(204)


async def delete_policy(storage: Storage, request: S3Request) -> None:
    await publish(storage, request, PublicAccess())
    request.respond(204)


async def get_policy_status(storage: Storage, request: S3Request) -> None:
    """Report whether anyone can list or read a part of the bucket, even if only over HTTP or on a domain."""
    permissions, bucket = request.permissions, request.bucket
    is_public = bool(published_at(permissions.config, f"/{bucket}/")) or any(
        permissions.visibility(bucket, it).is_open or is_listable(permissions.config, f"/{bucket}/{it}")
        for it in ("", *(await read_settings(storage, request)).opened_prefixes)
    )
    respond_xml(request, "PolicyStatus", fields(IsPublic=is_public))


def public_access(policy: dict[str, object], bucket: str) -> PublicAccess:
    """Return what a policy opens to everyone. Raises S3Error if it says anything else."""
    labels = [value for name, value in policy.items() if name in ("Version", "Id")]
    if (
        len(labels) + 1 != len(policy)
        or not policy.get("Statement")
        or not all(type(it) is str for it in labels)
    ):
        raise S3Error(_MALFORMED, "a policy must have a Statement, and may have a Version and an Id")
    grants = [_access_of(statement, bucket) for statement in _as_list(policy["Statement"])]
    readable = tuple(dict.fromkeys(prefix for grant in grants for prefix in grant.readable))
    listable = tuple(dict.fromkeys(prefix for grant in grants for prefix in grant.listable))
    if not (readable or listable or any(map(_is_only_report, _as_list(policy["Statement"])))):
        raise _unsupported(f"{_LOCATE} on its own")
    return PublicAccess(readable, listable)


def _is_only_report(statement: object) -> bool:
    return isinstance(statement, dict) and _as_list(statement["Action"]) == [_BY_DEFAULT]


def _access_of(statement: object, bucket: str) -> PublicAccess:
    if not isinstance(statement, dict) or not isinstance(statement.get("Sid", ""), str):
        raise S3Error(_MALFORMED, "each Statement must be a JSON object, and its Sid a string")
    if other := statement.keys() - {"Sid", "Condition", *_REQUIRED}:
        raise _unsupported(min(other)[:40])
    if missing := [name for name in _REQUIRED if not statement.get(name)]:
        raise S3Error(_MALFORMED, f"a Statement has no {missing[0]}")
    if statement["Effect"] != "Allow":
        raise _unsupported(f"the Effect {statement['Effect']!r:.40}, which is not exactly 'Allow',")
    if statement["Principal"] not in _EVERYONE:
        raise _unsupported('a Principal other than "*"')
    named, resources = _texts(statement, "Action"), _texts(statement, "Resource")
    if unknown := [each for each in named if each.lower() not in _ACTIONS]:
        raise _unsupported(f"the action {unknown[0][:80]!r}")
    actions = {_ACTIONS[each.lower()] for each in named}
    if "Condition" in statement and actions != {_LIST}:
        raise _unsupported(f"a Condition for an action other than {_LIST}")
    objects = [each for each in resources if each != _ARN + bucket]
    if _GET in actions and not objects:
        raise S3Error(_MALFORMED, f"{_GET} needs a Resource that names objects, such as {_ARN}{bucket}/*")
    if _LIST in actions and _ARN + bucket not in resources:
        raise S3Error(_MALFORMED, f"{_LIST} needs the Resource {_ARN}{bucket}")
    return PublicAccess(
        tuple(_prefix_in(each, f"{_ARN}{bucket}/") for each in objects) if _GET in actions else (),
        _listable_prefixes(statement.get("Condition", {})) if _LIST in actions else (),
    )


def _listable_prefixes(condition: object) -> tuple[str, ...]:
    """Return the key prefixes to which a Condition limits listings.

    An exact prefix also allows longer ones, because its own listing already has all their keys.
    """
    if condition == {}:
        return ("",)
    match list(condition.items()) if isinstance(condition, dict) else None:
        case [("StringEquals" | "StringLike" as operator, dict(keys))] if list(keys) == ["s3:prefix"]:
            wildcard = "*" if operator == "StringLike" else ""
            prefixes = tuple(each.removesuffix(wildcard) for each in _texts(keys, "s3:prefix"))
            if all(each.isprintable() and _PREFIX.fullmatch(f"{each}*") for each in prefixes):
                return prefixes
    raise _unsupported("a Condition other than one StringEquals or StringLike with plain s3:prefix values")


def _prefix_in(resource: str, start: str) -> str:
    if not (resource.startswith(start) and resource.isprintable()):
        raise S3Error(_MALFORMED, f"the Resource {resource[:200]!r} must start with {start}")
    if (match := _PREFIX.fullmatch(resource, len(start))) is None:
        raise _unsupported(f"the Resource {resource[:200]!r}, which is not a prefix followed by one *,")
    return match[1]


def _texts(statement: dict[str, object], name: str) -> list[str]:
    values = _as_list(statement[name])
    if len(texts := [each for each in values if isinstance(each, str)]) < len(values):
        raise S3Error(_MALFORMED, f"{name} must be a string or a list of strings")
    return texts


def _as_list(value: object) -> list[object]:
    return value if isinstance(value, list) else [value]


def _compact(document: object) -> str:
    return json.dumps(document, separators=(",", ":"))


def _unsupported(what: str) -> S3Error:
    supported = (
        f"A policy can only let everyone download ({_GET}) and list ({_LIST}). For uploads and other rights,"
        " use a presigned URL or `dws access-key create`"
    )
    return S3Error("NotImplemented", f"{what} is not supported in a bucket policy. {supported}")
