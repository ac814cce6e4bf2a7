"""Decides which public access must end because of a bucket policy that dws cannot apply."""

from typing import Final

from dws.access.path_patterns import common_pattern, matches_wildcards
from dws.access.public_access import PublicAccess
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.json_documents import parse_object
from dws.web.s3.wire.policy_documents import (
    ARN,
    EVERYONE,
    GET,
    LIST,
    LOCATE,
    PLACEHOLDER,
    WRITES,
    as_list,
    listable_prefixes,
)

Statement = dict[str, object]
_PARTS: Final = ("Principal", "Action", "Resource")
_FIELDS: Final = {"Sid", "Effect", "Condition", *_PARTS, *(f"Not{it}" for it in _PARTS)}
_PRINCIPAL_KINDS: Final = {"AWS", "Service", "Federated", "CanonicalUser"}
#: Any visitor can meet a condition on these keys, so such a condition keeps nothing private.
_TRANSPORT_KEYS: Final = {"aws:securetransport", "s3:tlsversion"}
#: The most steps for comparing a policy with the present grants, which take some tens of milliseconds.
_STEPS_MAX: Final = 200_000
#: The steps that a character of a pattern or a Deny costs before any comparison.
_SETUP_STEPS: Final = 10


def access_after_refusal(current: PublicAccess, document: bytes, bucket: str) -> PublicAccess:
    """Return `current` without each grant that a refused policy would evidently have ended or limited.

    A malformed policy, or one for another bucket, shows no intention and changes nothing. A policy that
    would take too long to compare with `current` ends all grants.
    """
    try:
        listed = as_list(parse_object(document, "MalformedPolicy").get("Statement"))
    except S3Error:
        return current
    statements = [it for it in listed if isinstance(it, dict) and _is_well_formed(it, bucket)]
    if not statements or len(statements) < len(listed):
        return current
    grants = [it for it in statements if it["Effect"] == "Allow" and it.get("Principal") in EVERYONE]
    readable = {it for grant in grants for it in _readable(grant, bucket)}
    listable = tuple(it for grant in grants for it in _listable(grant))
    patterns = [it for it in readable if "*" in it]
    denials = list(filter(_denies_visitors, statements))
    # At worst, each part of each present grant is compared with each character of these.
    compared_chars = sum(len(str(it)) for it in (*patterns, *listable, *denials))
    parts = len(current.listable) + sum(1 + it.count("*") for it in current.resources)
    if (_SETUP_STEPS + parts) * compared_chars > _STEPS_MAX:
        return PublicAccess()

    def is_allowed(resource: str) -> bool:
        arn = f"{ARN}{bucket}/{resource}"
        return arn in readable or any(matches_wildcards(it, arn) for it in patterns)

    kept = PublicAccess.of(
        filter(is_allowed, current.resources), (it for it in current.listable if it.startswith(listable))
    )
    for denial in denials:
        kept = without_denied(kept, denial, bucket)
    return kept


def _denies_visitors(statement: Statement) -> bool:
    return (
        statement["Effect"] == "Deny"
        and statement.get("Principal", "*") in EVERYONE
        and not _is_about_transport(statement.get("Condition"))
    )


def _is_well_formed(statement: Statement, bucket: str) -> bool:
    principal = statement.get("Principal", statement.get("NotPrincipal"))
    resources = texts_in(statement.get("Resource", statement.get("NotResource")))
    return (
        statement.keys() <= _FIELDS
        and statement.get("Effect") in ("Allow", "Deny")
        and all(statement.get(it) or statement.get(f"Not{it}") for it in _PARTS)
        and (principal == "*" or (isinstance(principal, dict) and principal.keys() <= _PRINCIPAL_KINDS))
        and bool(resources)
        and all(matches_wildcards(it.partition("/")[0], ARN + bucket) for it in resources)
    )


def _readable(grant: Statement, bucket: str) -> list[str]:
    """Return the resources that an Allow statement is meant to open to every visitor."""
    condition = grant.get("Condition")
    if not _may_allow(grant, GET) or (condition and not _is_about_transport(condition)):
        return []
    resources = texts_in(grant.get("Resource"))
    lacks_star = resources in ([ARN + bucket], [f"{ARN}{bucket}/"]) and GET in texts_in(grant.get("Action"))
    return ["*"] if lacks_star else resources


def _listable(grant: Statement) -> tuple[str, ...]:
    condition = grant.get("Condition", {})
    if not _may_allow(grant, LIST):
        return ()
    try:
        return listable_prefixes(condition)
    except S3Error:
        return ("",) if _is_about_transport(condition) else ()


def _may_allow(grant: Statement, action: str) -> bool:
    """Return True if a statement allows `action`, or an unknown action that may be its misspelling."""
    named = [it.lower() for it in texts_in(grant.get("Action", grant.get("NotAction")))]
    is_named = any(matches_wildcards(it, action.lower()) for it in named)
    if "Action" not in grant:
        return not is_named
    known = (GET.lower(), LIST.lower(), LOCATE.lower())
    return is_named or not all(it in known or it.startswith(WRITES) for it in named)


def _is_about_transport(condition: object) -> bool:
    tests = list(condition.values()) if isinstance(condition, dict) else []
    return bool(tests) and all(
        isinstance(it, dict) and set(map(str.lower, it)) <= _TRANSPORT_KEYS for it in tests
    )


def without_denied(access: PublicAccess, denial: Statement, bucket: str) -> PublicAccess:
    """Drop each grant that a Deny may touch. Its Principal, Condition and exceptions count as matching."""
    actions, resources = (
        [PLACEHOLDER.sub("*", it) for it in texts_in(denial.get(name))] or ["*"]
        for name in ("Action", "Resource")
    )

    def denies(action: str) -> bool:
        return any(matches_wildcards(it.lower(), action.lower()) for it in actions)

    readable = access.resources
    # In MinIO, s3:GetObjectVersion includes s3:GetObject, and the resource `b/a` includes the key `a/`.
    if denies(GET) or denies(f"{GET}Version"):
        folders = [f"{it}/" for it in resources if "/" in it and "*" not in it]
        for denied in resources + folders:
            readable = tuple(it for it in readable if not common_pattern(denied, f"{ARN}{bucket}/{it}"))
    return PublicAccess.of(readable, () if denies(LIST) else access.listable)


def texts_in(value: object) -> list[str]:
    return [it for it in as_list(value) if isinstance(it, str)]
