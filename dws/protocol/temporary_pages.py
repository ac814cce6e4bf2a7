"""Pages that dws itself stores with an expiry: deploy locks, audit entries and S3 multipart uploads.

Only the balancer knows a page's current expiry, because a put can change it without contacting a web server.
So expiries are lost with the balancer's database. These pages have a fixed lifetime, so theirs can be
recomputed.
"""

from math import ceil
from typing import Final

from dws.protocol.limits import TIME_MAX
from dws.protocol.messages import Record
from dws.protocol.names import (
    AUDIT_PREFIX,
    BULK_CHANGES,
    LOCKS,
    MULTIPART_PARTS,
    MULTIPART_UPLOADS,
    SHARE_LINKS,
)

MULTIPART_KEEP_S: Final = 7 * 86_400
IGNORED_ACL_KEEP_S: Final = 86_400
AUDIT_KEEP_S: Final = 400 * 86_400

#: The keys in `extra` by which a multipart upload names its object, and a completed object its upload.
UPLOAD_KEY: Final = "key"
UPLOAD_ID: Final = "upload"

#: An expiry in the past. Zero would mean "never".
EXPIRED: Final = 1
#: A bulk change may have been finished, and a share link may have been withdrawn.
_ENDED_BY_REBUILD: Final = (BULK_CHANGES, SHARE_LINKS)


def is_temporary(name: str) -> bool:
    """Return True for a deploy lock, a bulk change, a share link, a multipart upload or one of its parts."""
    return name.endswith(LOCKS) or name.startswith((*_ENDED_BY_REBUILD, MULTIPART_UPLOADS, MULTIPART_PARTS))


def upload_of(name: str) -> str:
    """Return the name of the page for the multipart upload that a part belongs to, or "" for other pages."""
    if not name.startswith(MULTIPART_PARTS):
        return ""
    return MULTIPART_UPLOADS + name.removeprefix(MULTIPART_PARTS).rpartition("/")[0]


def expiry_after_rebuild(record: Record) -> int:
    """Return a page's expiry time when the balancer's lost database is rebuilt from the web servers.

    Ordinary pages get 0 (never): the web server's value may be outdated, and could delete a page too early.
    Audit entries and S3 multipart uploads get their fixed lifetime. Deploy locks expire at once; a running
    deploy locks again. So do the records of bulk changes and share links.
    """
    is_audit_entry = record.name.startswith(AUDIT_PREFIX)
    if not (is_audit_entry or is_temporary(record.name)):
        return 0
    if record.name.endswith(LOCKS) or record.name.startswith(_ENDED_BY_REBUILD):
        return EXPIRED
    keep_s = AUDIT_KEEP_S if is_audit_entry else MULTIPART_KEEP_S
    return min(max(ceil(record.modified) + keep_s, EXPIRED), TIME_MAX)
