"""Translates a source bucket's policy into public access that is never wider than the source's."""

from collections.abc import Iterator
from itertools import product
from typing import Final, NamedTuple

from dws.access.path_patterns import matches_wildcards
from dws.access.public_access import PublicAccess
from dws.importing.omissions import Omission
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.json_documents import parse_object
from dws.web.s3.wire.policy_documents import (
    ARN,
    GET,
    LIST,
    LOCATE,
    UnsupportedPolicy,
    access_of,
    as_list,
    parse_policy,
    policy_for,
)
from dws.web.s3.wire.settings.refused_policies import Statement, texts_in, without_denied

_CARRIED: Final = (GET, LIST, LOCATE)


class ReadPolicy(NamedTuple):
    """A bucket's public access, the policy `text` that shows it, and what was left out of the source's."""

    access: PublicAccess = PublicAccess()
    text: str = ""
    omissions: tuple[Omission, ...] = ()


def read_policy(document: bytes | None, bucket: str) -> ReadPolicy:
    """Return the part of a source bucket's policy that dws can apply. Without a policy, nothing is public."""
    if not document:
        return ReadPolicy()
    where = f"the policy of s3://{bucket}"
    try:
        statements = as_list(parse_object(document, "MalformedPolicy").get("Statement"))
    except S3Error as error:
        return ReadPolicy(omissions=(Omission(where, f"{error}, so the bucket stays private"),))
    access, reasons = _narrowed([it if isinstance(it, dict) else {} for it in statements], bucket)
    omissions = tuple(Omission(where, reason) for reason in dict.fromkeys(reasons))
    return ReadPolicy(access, _text_of(access, document, bucket) if any(access) else "", omissions)


def _narrowed(statements: list[Statement], bucket: str) -> tuple[PublicAccess, list[str]]:
    """Return what the statements certainly allow, and a sentence about each part that is left out."""
    grants, denials, reasons = [], [], []
    for number, statement in enumerate(statements, 1):
        label = f"statement {number}"
        if statement.get("Effect") != "Allow":
            denials.append((label, statement))
            continue
        if others := [it for it in texts_in(statement.get("Action")) if it not in _CARRIED]:
            reasons.append(
                f"{label} allows {', '.join(sorted(others)):.300}, but visitors can only download and list"
            )
        for part in _single_grants(statement, bucket):
            try:
                grants.append(access_of(part, bucket))
            except S3Error as error:
                cause = f"{error.what} is not supported" if isinstance(error, UnsupportedPolicy) else error
                reasons.append(f"a permission of {label} is left out: {cause}")
    access = PublicAccess.union(grants)
    for label, statement in denials:
        before, access = access, without_denied(access, statement, bucket)
        lost = [repr(it) for it in before.resources if it not in access.resources]
        lost += ["listings"] if before.listable != access.listable else []
        effect = f", so these stay private: {', '.join(lost)}" if lost else ""
        reasons.append(f"dws cannot apply the Deny of {label}{effect}")
    return access, reasons


def _single_grants(statement: Statement, bucket: str) -> Iterator[Statement]:
    """Split an Allow statement by action and resource, so that an unsupported part spares the others."""
    actions, resources = texts_in(statement.get("Action")), texts_in(statement.get("Resource"))
    if not (actions and resources):
        yield statement
    own = ARN + bucket
    for action, resource in product(actions, resources):
        if matches_wildcards(action, LIST) and matches_wildcards(resource, own):
            yield statement | {"Action": LIST, "Resource": own}
        if matches_wildcards(action, GET) and resource != own:
            has_all_keys = resource.endswith("*") and matches_wildcards(resource, f"{own}/")
            yield statement | {"Action": GET, "Resource": f"{own}/*" if has_all_keys else resource}


def _text_of(access: PublicAccess, document: bytes, bucket: str) -> str:
    """Return the source's policy if it says exactly `access`, or else a new policy that does."""
    try:
        stated, text = parse_policy(document, bucket)
    except S3Error:
        stated, text = None, ""
    return text if stated == access else policy_for(access, bucket)
