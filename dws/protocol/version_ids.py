"""The S3 version ids that a cluster issues itself: a version number such as `3.17`, or `null`."""

from typing import Final

from dws.protocol.messages import NULL_VERSION
from dws.protocol.names import parse_version

NULL_ID: Final = "null"
#: No version has this number, because epochs start at 1.
UNISSUED: Final = 1


def own_version(version_id: str) -> int:
    """Return the version number that an id spells, NULL_VERSION, or UNISSUED for an id of another form."""
    try:
        return NULL_VERSION if version_id == NULL_ID else parse_version(version_id)
    except ValueError:
        return UNISSUED
