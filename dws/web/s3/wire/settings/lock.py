"""Parsing and encoding of a bucket's Object Lock configuration, and the states of its versioning."""

from typing import Final
from xml.etree.ElementTree import Element

from dws.primitives.years import YEARS_MAX
from dws.protocol.messages import LOCK_MODES
from dws.tenancy.records import ENABLED, SUSPENDED, LockSettings
from dws.web.s3.wire.periods import days_in, parse_days
from dws.web.s3.wire.targets import parse_count
from dws.web.s3.wire.xml import children, choice, element, fields, malformed, parse_document, required

DOCUMENT: Final = "ObjectLockConfiguration"
MODES: Final = {mode.upper(): mode for mode in LOCK_MODES}
VERSIONING_STATES: Final = {"Enabled": ENABLED, "Suspended": SUSPENDED}


def parse_lock(body: bytes) -> LockSettings:
    """Parse an ObjectLockConfiguration document. Raises S3Error."""
    document = parse_document(body, DOCUMENT)
    found = children(document, "ObjectLockEnabled", "Rule")
    choice(required(document, "ObjectLockEnabled"), {"Enabled": True})
    return _parse_rule(found["Rule"]) if "Rule" in found else LockSettings()


def _parse_rule(rule: Element) -> LockSettings:
    children(rule, "DefaultRetention")
    retention = required(rule, "DefaultRetention")
    found = children(retention, "Mode", "Days", "Years")
    mode = choice(required(retention, "Mode"), MODES)
    if ("Days" in found) == ("Years" in found):
        raise malformed("must have either Days or Years in DefaultRetention")
    if "Days" in found:
        return LockSettings(mode, parse_days(found["Days"]))
    return LockSettings.for_years(mode, parse_count("Years", found["Years"].text or "", YEARS_MAX))


def rule_xml(lock: LockSettings) -> str:
    if not lock.mode:
        return ""
    years = lock.calendar_years
    period = fields(Years=years) if years else fields(Days=days_in(lock.retain_s))
    return element("Rule", element("DefaultRetention", fields(Mode=lock.mode.upper()), period))
