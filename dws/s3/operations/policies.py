"""S3 bucket policies. The only supported statement lets everyone read a bucket or a key prefix."""

import json
import re
from typing import Final

from dws.access.visibility import Visibility
from dws.protocol.limits import KIB
from dws.s3.context.request import S3Request
from dws.s3.context.responses import respond_xml
from dws.s3.context.storage import Storage
from dws.s3.operations.bucket_settings import read_settings
from dws.s3.operations.visibility import publish
from dws.s3.wire.errors import S3Error
from dws.s3.wire.json_documents import parse_object
from dws.s3.wire.xml import fields

_POLICY_MAX_BYTES: Final = 20 * KIB
_MALFORMED: Final = "MalformedPolicy"
_ARN: Final = "arn:aws:s3:::"
_REQUIRED: Final = ("Effect", "Principal", "Action", "Resource")
_EVERYONE: Final = ("*", {"AWS": "*"}, {"AWS": ["*"]})
#: A key prefix and the final wildcard. Other wildcards and policy variables are not supported.
_PREFIX: Final = re.compile(r"((?:[^*?$]|\$(?!\{))*)\*")


async def get_policy(storage: Storage, request: S3Request) -> None:
    policy = (await read_settings(storage, request)).policy
    if not policy:
        if request.permissions.visibility(request.bucket) is not Visibility.PUBLIC:
            raise S3Error("NoSuchBucketPolicy", f"the bucket {request.bucket!r} has no policy")
        statement = dict(
            zip(_REQUIRED, ("Allow", "*", "s3:GetObject", f"{_ARN}{request.bucket}/*"), strict=True)
        )
        policy = _compact({"Version": "2012-10-17", "Statement": [statement]})
    request.respond(200, [("content-type", "application/json")], policy.encode())


async def put_policy(storage: Storage, request: S3Request) -> None:
    document = parse_object(await request.body.whole(_POLICY_MAX_BYTES), _MALFORMED)
    await publish(storage, request, public_prefixes(document, request.bucket), _compact(document))
    request.respond(204)


async def delete_policy(storage: Storage, request: S3Request) -> None:
    await publish(storage, request, [])
    request.respond(204)


async def get_policy_status(storage: Storage, request: S3Request) -> None:
    """Report whether anyone can read a part of the bucket, even if only at the HTTP gateway."""
    prefixes = ("", *(await read_settings(storage, request)).public_prefixes)
    is_public = any(request.permissions.visibility(request.bucket, prefix).is_open for prefix in prefixes)
    respond_xml(request, "PolicyStatus", fields(IsPublic=is_public))


def public_prefixes(policy: dict[str, object], bucket: str) -> list[str]:
    """Return the key prefixes that a policy opens to everyone. Raises S3Error if it says anything else."""
    labels = [value for name, value in policy.items() if name in ("Version", "Id")]
    if (
        len(labels) + 1 != len(policy)
        or not policy.get("Statement")
        or not all(type(it) is str for it in labels)
    ):
        raise S3Error(_MALFORMED, "a policy must have a Statement, and may have a Version and an Id")
    prefixes = [each for it in _as_list(policy["Statement"]) for each in _prefixes_of(it, bucket)]
    if not prefixes:
        raise _unsupported("s3:GetBucketLocation without s3:GetObject")
    return list(dict.fromkeys(prefixes))


def _prefixes_of(statement: object, bucket: str) -> list[str]:
    if not isinstance(statement, dict) or not isinstance(statement.get("Sid", ""), str):
        raise S3Error(_MALFORMED, "each Statement must be a JSON object, and its Sid a string")
    if other := statement.keys() - {"Sid", *_REQUIRED}:
        raise _unsupported(min(other)[:40])
    if missing := [name for name in _REQUIRED if not statement.get(name)]:
        raise S3Error(_MALFORMED, f"a Statement has no {missing[0]}")
    if statement["Effect"] != "Allow":
        raise _unsupported(f"the Effect {statement['Effect']!r:.40}, which is not exactly 'Allow',")
    if statement["Principal"] not in _EVERYONE:
        raise _unsupported('a Principal other than "*"')
    # Anyone may ask for the location of a bucket that has public objects.
    actions = [each for each in _texts(statement, "Action") if each.lower() != "s3:getbucketlocation"]
    for action in actions:
        if action.lower() != "s3:getobject":
            raise _unsupported(f"the action {action[:80]!r}")
    # The bucket's own ARN is often listed too. It names no object, so it has no effect.
    resources = [each for each in _texts(statement, "Resource") if each != _ARN + bucket]
    if actions and not resources:
        raise S3Error(
            _MALFORMED, f"s3:GetObject needs a Resource that names objects, such as {_ARN}{bucket}/*"
        )
    return [_prefix_in(each, f"{_ARN}{bucket}/") for each in resources] if actions else []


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
        "A policy can only allow s3:GetObject to everyone; give other rights with `dws access-key create`"
    )
    return S3Error("NotImplemented", f"{what} is not supported in a bucket policy. {supported}")
