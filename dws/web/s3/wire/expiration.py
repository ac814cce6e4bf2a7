"""The header x-amz-expiration, which says when a lifecycle rule removes an object, and the ids of rules."""

from collections.abc import Sequence
from math import ceil
from typing import Final
from urllib.parse import quote

import msgspec
from blake3 import blake3

from dws.tenancy.lifecycle import Candidate, expiry_of
from dws.tenancy.records import LifecycleRule
from dws.web.base.content.conditional import http_date

EXPIRATION: Final = "x-amz-expiration"


def rule_id(rule: LifecycleRule, rules: Sequence[LifecycleRule]) -> str:
    """Return the id of one of a bucket's `rules`. Clients edit rules by id, so a missing one is derived."""
    return rule.id or blake3(msgspec.json.encode([rule, [it.id for it in rules]])).hexdigest(6)


def expiration_header(rules: Sequence[LifecycleRule], current: Candidate, since: float) -> dict[str, str]:
    """Return the header for a current version whose age counts from `since`, if a rule will remove it."""
    if (expiry := expiry_of(rules, current, since)) is None:
        return {}
    date, quoted_id = http_date(ceil(expiry.at)), quote(rule_id(expiry.rule, rules))
    return {EXPIRATION: f'expiry-date="{date}", rule-id="{quoted_id}"'}
