"""When an unfinished multipart upload ends: after a week, unless a lifecycle rule sets another period.

The period at the upload's start becomes the expiry time of its pages. A rule that is added later can only
shorten it, and takes effect when a client next uses or lists the upload.
"""

import time

from dws.protocol.messages import Record
from dws.protocol.temporary_pages import MULTIPART_KEEP_S
from dws.tenancy.records import Bucket, LifecycleRule
from dws.web.base.content.conditional import http_date


def expiry_of_new_upload(settings: Bucket, key: str) -> int:
    rule = _rule_for(settings, key)
    return int(time.time()) + (rule.abort_s if rule else MULTIPART_KEEP_S)


def expiry_of(settings: Bucket, key: str, upload: Record) -> int:
    rule = _rule_for(settings, key)
    return min(upload.expires, int(upload.modified) + rule.abort_s) if rule else upload.expires


def is_overdue(settings: Bucket, key: str, upload: Record) -> bool:
    """Return True if a lifecycle rule has ended an upload whose pages still exist."""
    rule = _rule_for(settings, key)
    return rule is not None and upload.modified + rule.abort_s <= time.time()


def abort_headers(settings: Bucket, key: str, expires: int) -> list[tuple[str, str]]:
    """Return the response headers that announce the end of an upload, if a lifecycle rule covers it."""
    if (rule := _rule_for(settings, key)) is None:
        return []
    headers = [("x-amz-abort-date", http_date(expires))]
    if rule.id and rule.id.isprintable():
        headers.append(("x-amz-abort-rule-id", rule.id.encode().decode("latin-1")))
    return headers


def _rule_for(settings: Bucket, key: str) -> LifecycleRule | None:
    rules = (it for it in settings.lifecycle if it.is_enabled and it.abort_s and key.startswith(it.prefix))
    return min(rules, key=lambda rule: rule.abort_s, default=None)
