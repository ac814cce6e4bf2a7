"""The deploy checks of earlier releases, for `dws.moved`. Their successor is `dws.deploy.review`."""

from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple

from dws.access.comparison import Comparison
from dws.access.exposure import Guards, Transition, is_headers_file
from dws.deploy.project import read_rules
from dws.deploy.review import Review
from dws.deploy.rule_files import lost_section_warnings, rule_changes
from dws.errors import OverBound
from dws.sdk.inputs.file_scan import PlannedFile
from dws.tenancy.config import ClusterConfig

_HEADERS_FILES_MAX: Final = 32


class Version(NamedTuple):
    """The paths of a site's files, and the content of its `_headers` files (None if one is too large)."""

    paths: Collection[str]
    headers: Mapping[str, bytes | None]


class Losses(NamedTuple):
    """The difference between two versions of a site.

    Attributes:
        removed: The paths that only the old version has.
        unprotected: The new version's paths for which only the old version has a password.
        changes_password: True if any password is removed or replaced.
    """

    removed: list[str]
    unprotected: list[str]
    changes_password: bool


def headers_among(paths: Collection[str]) -> list[str]:
    """Return the paths of the `_headers` files. Raises OverBound if there are too many to compare."""
    found = [path for path in paths if is_headers_file(path)]
    if len(found) > _HEADERS_FILES_MAX:
        raise OverBound(f"too many _headers files to compare: {len(found):,} (limit: {_HEADERS_FILES_MAX})")
    return found


def planned_version(site: str, plan: Sequence[PlannedFile]) -> Version:
    """Return the version that a deploy would make. This reads only the rule files."""
    local = {file.name.removeprefix(site): file.path for file in plan}
    written, left_out, _ = rule_changes(local, lambda path: read_rules(local[path]))
    paths = (local.keys() | written.keys()).difference(left_out)
    return Version(paths, {it: written.get(it) or read_rules(local[it]) for it in headers_among(paths)})


def losses_between(old: Version, new: Version) -> Losses:
    transition = Transition(Guards(old.headers), Guards(new.headers))
    return Losses(
        sorted(path for path in old.paths if path not in new.paths),
        sorted(filter(transition.exposes, new.paths)),
        bool(transition.changed_passwords()),
    )


def lost_rule_warnings(release: int, old: Mapping[str, bytes], new: Mapping[str, bytes]) -> list[str]:
    if old == new:
        return []
    passwords = lost_password_warnings(release, old["/_headers"], new["/_headers"])
    return lost_section_warnings(release, old, new) + passwords


def lost_password_warnings(release: int, old: bytes, new: bytes) -> list[str]:
    comparison = Comparison(ClusterConfig([]), "", {}, {"/_headers": old}, {"/_headers": new})
    return Review(release, lost=sorted(comparison.lost)).warnings
