"""Translates the settings of a bucket at the source into those of a dws bucket."""

from collections.abc import Callable, Iterator
from itertools import product
from typing import Final, NamedTuple
from xml.etree.ElementTree import Element

from msgspec.structs import replace

from dws.access.path_patterns import matches_wildcards
from dws.access.public_access import PublicAccess
from dws.errors import BadRequest
from dws.importing.omissions import Omission
from dws.importing.source_documents import Unreadable
from dws.tenancy.bucket_history import HistoryChange, changed
from dws.tenancy.records import ENABLED, Bucket
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.json_documents import parse_object
from dws.web.s3.wire.periods import DAY_S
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
from dws.web.s3.wire.settings import cors, lifecycle
from dws.web.s3.wire.settings.lock import VERSIONING_STATES, parse_lock
from dws.web.s3.wire.settings.refused_policies import Statement, texts_in, without_denied
from dws.web.s3.wire.tags import BUCKET_TAGS_MAX, parse_tagging
from dws.web.s3.wire.xml import choice, parse

#: Receives the reason why a setting, or a part of one, is left out.
Omit = Callable[[str], None]

#: The settings that dws lacks, by their subresource.
_LACKING: Final = {
    "encryption": "default encryption is not imported, because dws does not encrypt objects",
    "notification": "notifications are not imported, because dws sends none",
    "replication": "replication is not imported; for an off-site copy, use `dws backup-schedule`",
    "website": "the website configuration is not imported; to serve a site, use `dws domain add`",
}
#: The lifecycle actions that dws lacks. A rule deletes no more without them, unlike without a condition.
_LACKING_ACTIONS: Final = (
    "Transition", "NoncurrentVersionTransition", "DelMarkerExpiration", "AllVersionsExpiration",
    "ExpiredObjectAllVersions",
)  # fmt: skip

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


def read_settings(imported: Bucket, fetch: Callable[[str], bytes | None], omit: Omit) -> Bucket:
    """Return the settings of a bucket at the source, as far as dws can express them.

    If any setting cannot be read, the bucket is private, because that setting may restrict the policy.

    Args:
        imported: The result of the previous run. If a setting cannot be read now, it keeps that value, unless
            it publishes or deletes objects.
        fetch: Returns the document of a subresource, or None if there is none. It may raise Unreadable.
    """
    bucket = replace(imported.with_visibility(False), lifecycle=())
    unread = dict[str, list[str]]()
    for subresource in (*_TRANSLATIONS, *_LACKING):
        try:
            document = fetch(subresource) or b""
            if subresource in _TRANSLATIONS:
                bucket = _TRANSLATIONS[subresource](bucket, document, omit)
            elif len(_tree(document)):
                omit(_LACKING[subresource])
        except Unreadable as error:
            unread.setdefault(str(error), []).append(subresource)
        except S3Error as error:
            omit(f"the {subresource} setting is not imported: {error}")
            if subresource == "publicAccessBlock":
                bucket = bucket.with_visibility(False)
    for reason, names in unread.items():
        omit(f"these settings are not imported, nor is any public access: {', '.join(names)}; {reason}")
    return bucket.with_visibility(False) if unread else bucket


def _tree(document: bytes) -> Element:
    return parse(document) if document else Element("")


def _with_versioning(bucket: Bucket, document: bytes, omit: Omit) -> Bucket:
    tree = _tree(document)
    excluded = [it.text or "" for it in tree.iterfind("ExcludedPrefixes/Prefix")]
    if excluded := excluded + ["folders"] * (tree.findtext("ExcludeFolders") == "true"):
        omit(f"dws cannot exclude {', '.join(excluded)} from versioning, and will keep their versions too")
    if "Enabled" in (tree.findtext("MfaDelete"), tree.findtext("MFADelete")):
        omit("MFA delete is not imported; use Object Lock to protect versions")
    status = tree.find("Status")
    return bucket if status is None else replace(bucket, versioning=choice(status, VERSIONING_STATES))


def _with_lock(bucket: Bucket, document: bytes, _: Omit) -> Bucket:
    if not _tree(document).findtext("ObjectLockEnabled"):
        return bucket
    return replace(bucket, object_lock=parse_lock(document), versioning=ENABLED)


def _with_lifecycle(bucket: Bucket, document: bytes, omit: Omit) -> Bucket:
    for number, node in enumerate(_tree(document).iterfind("Rule"), 1):
        label = f"the lifecycle rule {node.findtext('ID') or number}"
        if lacking := sorted(set(_remove_lacking_actions(node))):
            omit(f"{label} loses {' and '.join(lacking)}, which dws does not support")
        _join_conditions(node)
        try:
            rule = lifecycle.parse_rule(node)
            # The source waits for the next midnight after an age is reached, and dws does not.
            ages_s = {it: getattr(rule, it) for it in ("expire_s", "noncurrent_s", "abort_s")}
            rule = replace(rule, **{it: age_s + DAY_S for it, age_s in ages_s.items() if age_s})
            if rule.expires_anything or rule.abort_s:
                rules = changed(bucket, HistoryChange(lifecycle=(*bucket.lifecycle, rule)), {}, 0.0).lifecycle
                bucket = replace(bucket, lifecycle=rules)
        except (S3Error, BadRequest) as error:
            omit(f"{label} is not imported: {error}")
    return bucket


def _remove_lacking_actions(rule: Element) -> Iterator[str]:
    """Remove the actions that dws lacks, and yield the names of those that had an effect."""
    for parent in (rule, *rule.findall("Expiration")):
        for action in [it for it in parent if it.tag in _LACKING_ACTIONS]:
            parent.remove(action)
            if "".join(action.itertext()).strip() not in ("", "false"):
                yield action.tag


def _join_conditions(rule: Element) -> None:
    """Add the And that MinIO leaves out around a prefix and a size."""
    if (selection := rule.find("Filter")) is not None and len(selection) > 1:
        joined = Element("And")
        joined.extend(selection)
        selection[:] = [joined]


def _with_cors(bucket: Bucket, document: bytes, _: Omit) -> Bucket:
    # Without rules, dws allows every origin, as MinIO does.
    return replace(bucket, cors=cors.parse_rules(document) if len(_tree(document)) else ())


def _with_tags(bucket: Bucket, document: bytes, _: Omit) -> Bucket:
    return replace(bucket, tags=parse_tagging(document, BUCKET_TAGS_MAX) if document else ())


def _with_policy(bucket: Bucket, document: bytes, omit: Omit) -> Bucket:
    policy = read_policy(document, bucket.name)
    for omission in policy.omissions:
        omit(f"in its policy, {omission.reason}")
    return policy.access.applied_to(bucket, policy.text)


def _with_access_block(bucket: Bucket, document: bytes, _: Omit) -> Bucket:
    """Keep a bucket private if Amazon's RestrictPublicBuckets overrides its policy."""
    is_blocked = _tree(document).findtext("RestrictPublicBuckets", "").lower() == "true"
    return bucket.with_visibility(False) if is_blocked else bucket


def _without_acl(bucket: Bucket, document: bytes, omit: Omit) -> Bucket:
    # Garage has several grants for the caller alone, and Google has a format of its own.
    grantees = {"".join(it.itertext()) for it in _tree(document).iter("Grantee")}
    if (len(grantees) > 1 or b"AllUsers" in document) and not bucket.public:
        omit("the grants in the bucket's ACL are not imported; use a bucket policy or access keys")
    return bucket


_TRANSLATIONS: Final[dict[str, Callable[[Bucket, bytes, Omit], Bucket]]] = {
    "versioning": _with_versioning,
    "object-lock": _with_lock,
    "policy": _with_policy,
    "publicAccessBlock": _with_access_block,
    "acl": _without_acl,
    "cors": _with_cors,
    "tagging": _with_tags,
    "lifecycle": _with_lifecycle,
}
