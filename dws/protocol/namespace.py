"""The kinds of page, and how each kind is treated.

dws stores its own records as pages, beside its users' files. This module tells them apart.
"""

from collections.abc import Set
from enum import Enum
from typing import Final

from dws.errors import BadName
from dws.protocol import names

#: The end of the name under which an S3 folder marker, such as the key `photos/`, is stored.
_FOLDER_MARKER: Final = "/ "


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
    LOCK =    ("the lock of a running deploy",           False, False,  False,  False,    False)
    UPLOAD =  ("a part of an unfinished S3 upload",      False, False,  True,   True,     False)
    MARKER =  ("the marker of an S3 bucket or an app",   False, False,  False,  True,     False)
    RETIRED = ("an app prefix of a removed bucket",      False, False,  False,  False,    False)
    BULK =    ("the record of an unfinished change",     False, False,  False,  False,    False)
    LINK =    ("the record of a share link",             False, False,  False,  False,    False)
    CONFIG =  ("a bucket, key, domain or certificate",   False, False,  False,  True,     False)
    LOG =     ("an audit, key use or certificate log",   False, False,  False,  True,     False)
    # fmt: on

    def __init__(self, description: str, *traits: bool) -> None:
        self.description = description
        self.is_listed, self.is_counted, self.is_charged, self.is_backed_up, self.has_history = traits


Kinds = Set[Kind]

ALL_KINDS: Final = frozenset(Kind)
#: What tools show.
FILES: Final = frozenset(kind for kind in Kind if kind.is_listed)
#: What S3 clients see, and what the removal of a folder takes with it.
OBJECTS: Final = FILES | {Kind.FOLDER}
RELEASES: Final = frozenset({Kind.RELEASE, Kind.LOCK})
#: What only nodes and admins may change. DATA is the rest, but for bulk changes and share links.
SYSTEM: Final = frozenset({Kind.CONFIG, Kind.LOG})
DATA: Final = ALL_KINDS - SYSTEM - {Kind.BULK, Kind.LINK}

#: The folders below /_dws/ and their kinds. Any other page there is a marker.
_RESERVED_FOLDERS: Final = {
    names.BULK_CHANGES: Kind.BULK,
    names.CONFIG_PREFIX: Kind.CONFIG,
    names.FORMER_APPS: Kind.RETIRED,
    names.MULTIPART_PARTS: Kind.UPLOAD,
    names.MULTIPART_UPLOADS: Kind.UPLOAD,
    names.SHARE_LINKS: Kind.LINK,
    **dict.fromkeys(names.UNLISTED_PREFIXES, Kind.LOG),
}
_RESERVED_KINDS: Final = frozenset({Kind.MARKER, *_RESERVED_FOLDERS.values()})


def kind_of(name: str, size: int = 0) -> Kind:
    """Return the kind of a page, or of the pages in a folder whose name ends with a slash.

    A folder marker with content counts as a file, so that listings never hide a user's data.
    """
    if name.startswith(names.RESERVED_PREFIX):
        return _RESERVED_FOLDERS.get(_reserved_folder(name), Kind.MARKER)
    if names.is_in_releases(name):
        return Kind.LOCK if name.endswith(names.LOCKS) else Kind.RELEASE
    return Kind.FOLDER if name.endswith(_FOLDER_MARKER) and not size else Kind.FILE


def is_reserved_name(name: str) -> bool:
    """Return True for `/_dws` and every name below it."""
    return names.is_below(name, names.RESERVED_PREFIX)


def is_releases_folder(name: str) -> bool:
    """Return True for the folder that stores a site's releases, with or without its trailing slash."""
    return f"{name.rstrip('/')}/".endswith(names.RELEASES_FOLDER)


def folder_marker(folder: str) -> str:
    """Return the name that the S3 marker of a folder has, if there is one."""
    return folder.rstrip("/") + _FOLDER_MARKER


def kinds_below(prefix: str, usual: Kinds = FILES) -> Kinds:
    """Return the kinds to list below a prefix: the usual ones, or all if it names an internal folder."""
    return usual if kind_of(f"{prefix}/") is Kind.FILE else ALL_KINDS


def unwanted_folder(name: str, kinds: Kinds) -> str:
    """Return the largest internal folder around `name` that cannot hold any of `kinds`, or ""."""
    if name.startswith(names.RESERVED_PREFIX):
        if kinds.isdisjoint(_RESERVED_KINDS):
            return names.RESERVED_PREFIX
        return "" if kind_of(name) in kinds else _reserved_folder(name)
    site, folder, _ = name.partition(names.RELEASES_FOLDER)
    return site + folder if folder and kinds.isdisjoint(RELEASES) else ""


def check_changeable(name: str, kinds: Kinds = DATA - RELEASES) -> None:
    """Raise BadName, with the command to use instead, unless a page or a folder is of one of `kinds`."""
    kind = Kind.FOLDER if kind_of(name) is Kind.FOLDER else kind_of(f"{name}/")
    if kind in kinds:
        return
    if kind in RELEASES:
        reason = (
            f"{names.RELEASES_FOLDER} is reserved for a site's releases; use `dws deploy` to add one, or"
            " `dws rm -r --releases SITE` to remove all"
        )
    elif kind in SYSTEM:
        reason = (
            "reserved for the cluster's configuration and audit log; use `dws bucket`, `dws access-key` or"
            " `dws domain` to change the configuration"
        )
    else:
        reason = f"reserved for {kind.description}; choose another name"
    raise BadName(f"file name {name[:80]!r}: {reason}")


def _reserved_folder(name: str) -> str:
    return next(filter(name.startswith, _RESERVED_FOLDERS), "")


def erasure_covers(target: str, name: str) -> bool:
    """Return True if erasing a page or folder includes the deleted versions of the page `name`.

    Every erasure includes the deleted parts of multipart uploads, whose names do not reveal their page.
    The balancer and the web servers must agree on this rule.
    """
    return name == target or name.startswith(target.removesuffix("/") + "/") or kind_of(name) is Kind.UPLOAD
