"""Pages that dws itself stores with an expiry: deploy locks, and S3 multipart uploads with their parts.

Only the catalog knows a page's expiry, because a put can change the expiry without contacting a web server.
The pages here are the exception: their lifetime is fixed, so a rebuild can compute their expiry.
"""

from math import ceil
from typing import Final

from dws.limits import TIME_MAX
from dws.messages import Record
from dws.names import HIDDEN_PREFIX
from dws.releases import LOCKS

MULTIPART_UPLOADS: Final = f"{HIDDEN_PREFIX}uploads/"
MULTIPART_PARTS: Final = f"{HIDDEN_PREFIX}parts/"
MULTIPART_KEEP_S: Final = 7 * 86_400

#: An expiry in the past. Zero would mean "never".
_EXPIRED: Final = 1


def is_temporary(name: str) -> bool:
    """Return True if `name` is a deploy lock, a multipart upload or one of its parts."""
    return name.endswith(LOCKS) or name.startswith((MULTIPART_UPLOADS, MULTIPART_PARTS))


def expiry_after_rebuild(record: Record) -> int:
    """Return a page's expiry time (0: never) when the balancer's lost metadata is rebuilt from web servers.

    The expiry stored on the web server is ignored. It may be out of date, and would then delete a page that
    was extended or made permanent. Deploy locks expire at once: a running deploy takes its lock again.
    """
    if not is_temporary(record.name):
        return 0
    if record.name.endswith(LOCKS):
        return _EXPIRED
    return min(max(ceil(record.modified) + MULTIPART_KEEP_S, _EXPIRED), TIME_MAX)
