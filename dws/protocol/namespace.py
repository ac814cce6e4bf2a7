"""The kinds of page, and how each kind is treated.

dws stores its own records as pages, beside its users' files. This module tells them apart.
"""

from enum import Enum

from dws.protocol.names import CONFIG_PREFIX, RESERVED_PREFIX, UNLISTED_PREFIXES, is_in_releases
from dws.protocol.releases import LOCKS
from dws.protocol.temporary_pages import MULTIPART_PARTS, MULTIPART_UPLOADS


class Kind(Enum):
    """A kind of page.

    Attributes:
        is_listed: True if tools show it without being asked for it by name.
        is_counted: True if it counts as a file, and not as an internal record.
        is_charged: True if its size counts towards the quota of a bucket.
    """

    # fmt: off
    #                                                    listed counted charged backed up history
    FILE =    ("a user's file",                          True,  True,   True,   True,     True)
    FOLDER =  ("an S3 folder marker",                    False, False,  True,   True,     True)
    RELEASE = ("a part of a site's releases",            False, False,  True,   True,     True)
    LOCK =    ("the lock of a running deploy",           False, False,  True,   False,    False)
    UPLOAD =  ("a part of an unfinished S3 upload",      False, False,  True,   True,     False)
    MARKER =  ("the marker of an S3 bucket or an app",   False, False,  False,  True,     False)
    CONFIG =  ("a bucket, key, domain or certificate",   False, False,  False,  True,     False)
    LOG =     ("an audit, key use or certificate log",   False, False,  False,  True,     False)
    # fmt: on

    def __init__(self, description: str, *traits: bool) -> None:
        self.description = description
        self.is_listed, self.is_counted, self.is_charged, self.is_backed_up, self.has_history = traits


def kind_of(name: str) -> Kind:
    """Return the kind of a page, or of the pages in a folder whose name ends with a slash."""
    if name.startswith(RESERVED_PREFIX):
        if name.startswith(CONFIG_PREFIX):
            return Kind.CONFIG
        if name.startswith(UNLISTED_PREFIXES):
            return Kind.LOG
        return Kind.UPLOAD if name.startswith((MULTIPART_UPLOADS, MULTIPART_PARTS)) else Kind.MARKER
    if is_in_releases(name):
        return Kind.LOCK if name.endswith(LOCKS) else Kind.RELEASE
    return Kind.FOLDER if name.endswith("/ ") else Kind.FILE
