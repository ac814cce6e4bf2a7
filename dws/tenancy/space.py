"""What takes the space of a bucket or of the cluster, and which command frees the largest part.

Errors, `dws doctor`, `dws status`, `dws bucket` and the console all take their words from here.
"""

from enum import StrEnum
from typing import Final

from dws.primitives.printable import shell_word
from dws.primitives.units import bytes_text
from dws.protocol.limits import MIB
from dws.protocol.messages import FolderUsage, SpaceUse
from dws.tenancy.history import purge_command
from dws.tenancy.records import ROOT

#: Even an empty cluster has some obsolete data, such as replaced settings.
_OBSOLETE_MIN_BYTES: Final = MIB
#: Freeing less than this share of the largest part is not worth mentioning.
_WORTHWHILE_SHARE: Final = 1 / 4
_WAIT: Final = "wait until the disks have deleted what was removed, which usually takes a minute"
_MORE_SPACE: Final = (
    "raise the --quota of `dws host run` if the disk has space, or add a server. If other programs' files"
    " fill the disk, delete those"
)


class SpacePart(StrEnum):
    """A use of space. If two parts are equally large, the first is cheaper to lose."""

    UPLOADS = "unfinished uploads"
    HISTORY = "history"
    RELEASES = "releases"
    FILES = "files"


def space_of(folder: str, usage: FolderUsage, keeps_versions: bool) -> SpaceUse:
    """Return the parts of what counts towards a top-level folder's quota."""
    return SpaceUse(
        usage.size_bytes - (usage.release_bytes or 0), usage.kept_bytes - usage.inherited_bytes,
        usage.release_bytes, usage.parts_bytes, folder, keeps_versions,
    )  # fmt: skip


def sizes_of(use: SpaceUse) -> dict[SpacePart, int]:
    sizes = (use.upload_bytes, use.kept_bytes, use.release_bytes or 0, use.file_bytes)
    return dict(zip(SpacePart, sizes, strict=True))


def largest_part(use: SpaceUse) -> SpacePart | None:
    """Return the part that takes the most space, or None if nothing is stored."""
    sizes = sizes_of(use)
    return max(sizes, key=sizes.__getitem__) if any(sizes.values()) else None


def breakdown_text(use: SpaceUse) -> str:
    sizes = sizes_of(use)
    parts = (SpacePart.FILES, SpacePart.HISTORY, SpacePart.RELEASES, SpacePart.UPLOADS)
    metadata = f", dws's metadata {bytes_text(use.metadata_bytes)}" if use.metadata_bytes else ""
    return ", ".join(f"{part} {bytes_text(sizes[part])}" for part in parts) + metadata


def remedy_of(use: SpaceUse, *, is_for_disks: bool = False) -> str:
    """Return how to free the largest part, or "" if nothing is stored.

    Args:
        is_for_disks: True if the disks lack the space, and not a quota. A purge must then also erase.
    """
    if _awaits_deletion(use) and use.obsolete_bytes >= _OBSOLETE_MIN_BYTES:
        return _WAIT
    if (part := largest_part(use)) is None:
        return ""
    return _cheaper_remedy(use, is_for_disks) + _remedy(part, use.folder, use.keeps_versions, is_for_disks)


def _cheaper_remedy(use: SpaceUse, is_for_disks: bool) -> str:
    """Return what to offer before the removal of current files, with its conjunction, or ""."""
    sizes = sizes_of(use)
    part = max((SpacePart.UPLOADS, SpacePart.HISTORY), key=sizes.__getitem__)
    if largest_part(use) is not SpacePart.FILES or sizes[part] < _WORTHWHILE_SHARE * use.file_bytes:
        return ""
    # The folder of the cluster's report is the one with the most files.
    folder = "" if is_for_disks else use.folder
    where = "" if folder else " (`dws bucket ls` shows where)"
    return f"{_remedy(part, folder, use.keeps_versions, is_for_disks)}{where}, or else "


def _awaits_deletion(use: SpaceUse) -> bool:
    """Return True if so much has just been freed that nothing else needs to be removed."""
    return use.obsolete_bytes > _WORTHWHILE_SHARE * max(sizes_of(use).values())


def _remedy(part: SpacePart, folder: str, keeps_versions: bool, is_for_disks: bool) -> str:
    name = shell_word(folder or "BUCKET")
    purge = f"`{purge_command(folder or 'BUCKET')}{' --erase' * is_for_disks}`"
    then_purge = f", and then purge them from the history with {purge}" * keeps_versions
    match part:
        case SpacePart.UPLOADS:
            return f"abort unfinished uploads with `dws bucket abort-uploads{f' {name}' * bool(folder)}`"
        case SpacePart.HISTORY:
            return f"purge history with {purge}"
        case SpacePart.RELEASES:
            # Pruning keeps the active releases, so it may free nothing.
            whole = "a whole site with `dws rm -r --releases SITE`"
            return f"remove old releases with `dws bucket prune-releases {name}`, or {whole}{then_purge}"
        case SpacePart.FILES:
            prefix = shell_word(ROOT if folder in ("", ROOT) else f"/{folder}/")
            return f"remove files with `dws rm` (`dws ls -l {prefix}` lists them){then_purge}"


def quota_remedy(use: SpaceUse) -> str:
    """Return how to make room in a bucket's quota."""
    command = f"raise the quota with `dws bucket set {shell_word(use.folder)} --quota SIZE`"
    return f"{remedy}, or {command}" if (remedy := remedy_of(use)) else command


def quota_advice(use: SpaceUse) -> str:
    """Return the sentences that end the error for an exceeded quota."""
    return f"It has {breakdown_text(use)}. To make room, {quota_remedy(use)}"


def full_disks_advice(own: SpaceUse, cluster: SpaceUse) -> str:
    """Return the sentences that end the error for full disks. `own` is the bucket that was written to.

    The bucket's customer reads this text, so it has neither the names nor the sizes of other buckets.
    """
    if _awaits_deletion(cluster):
        return f"To make room, {_WAIT}"
    has = f"The bucket {own.folder!r} has {breakdown_text(own)}. " if largest_part(own) else ""
    if cluster.metadata_bytes > _WORTHWHILE_SHARE * max(sizes_of(cluster).values()):
        has += f"dws's metadata takes {bytes_text(cluster.metadata_bytes)}, and shrinks after a purge. "
    if (part := largest_part(cluster)) is None:
        return f"{has}To make room, {_MORE_SPACE}"
    if 2 * sizes_of(own)[part] >= sizes_of(cluster)[part]:
        remedy = _remedy(part, own.folder, own.keeps_versions, is_for_disks=True)
    else:
        remedy = _remedy(part, "", cluster.keeps_versions, is_for_disks=True)
        remedy += "; `dws status` names the bucket"
    remedy = _cheaper_remedy(cluster, is_for_disks=True) + remedy
    return f"{has}To make room, {remedy}. Otherwise {_MORE_SPACE}"


def space_document(use: SpaceUse, *, is_for_disks: bool = False) -> dict[str, object]:
    """Return the parts as JSON, with the texts that describe them."""
    return {
        "file_bytes": use.file_bytes, "kept_bytes": use.kept_bytes,
        "release_bytes": use.release_bytes, "upload_bytes": use.upload_bytes, "text": breakdown_text(use),
        "remedy": remedy_of(use, is_for_disks=is_for_disks) or None,
        **({"metadata_bytes": use.metadata_bytes} if is_for_disks else {}),
    }  # fmt: skip
