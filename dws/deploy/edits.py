"""Prepares a release that differs from an earlier one in a few files."""

from collections.abc import Collection, Iterable, Mapping
from pathlib import Path

from dws.deploy.deploy import Contents
from dws.deploy.release_files import ReleaseFile
from dws.errors import BadRequest, NotFound, Refused
from dws.primitives.plurals import names_text
from dws.protocol.names import check_path
from dws.protocol.releases import File, blob_name
from dws.protocol.urls import SUFFIXES, is_rules_file
from dws.sdk.client import Client
from dws.sdk.inputs.file_scan import PlannedFile, digest_of, hidden_among
from dws.sdk.inputs.hidden_files import HiddenFiles


def rearranged(
    site: str,
    paths: Collection[str],
    remove: Iterable[str],
    rename: Mapping[str, str],
    *,
    include_hidden: bool,
) -> dict[str, str]:
    """Return the old path of each file that remains, by its new path. `Site.edit` describes the arguments."""
    remaining = set(paths).difference(*(_selected(paths, it) for it in remove))
    moves: dict[str, str] = {}
    for source, target in rename.items():
        if source.endswith("/") != target.endswith("/"):
            raise BadRequest(
                f"cannot rename {source} to {target}: end both with a slash for a folder, or neither"
            )
        if hidden_among([target]) and not (include_hidden or hidden_among([source])):
            raise BadRequest(f"cannot rename {source} to {target}: hidden files are not published")
        if is_rules_file(source) and not is_rules_file(target):
            raise BadRequest(f"cannot rename {source} to {target}: visitors could then read the site's rules")
        moves |= {it: target + it.removeprefix(source) for it in _selected(remaining, source)}
    result = {it: it for it in remaining - moves.keys()}
    for old, new in moves.items():
        check_path(site, new)
        if result.setdefault(new, old) != old:
            raise Refused(
                f"cannot rename {old}: {new} exists already; delete it first, or choose another name"
            )
    return result


def _selected(paths: Collection[str], path: str) -> list[str]:
    """Return the files in a folder, or a file with its precompressed copies."""
    if path.endswith("/") and (inside := [it for it in paths if it.startswith(path)]):
        return inside
    if path not in paths:
        raise NotFound(
            f"the release has nothing at {path[:200]!r}; write /a.html for a file, or /a/ for a folder"
        )
    return [path, *_copies(paths, path)]


def _copies(paths: Collection[str], path: str) -> list[str]:
    return sorted(path + suffix for suffix in SUFFIXES.values() if path + suffix in paths)


def edited_contents(
    client: Client, site: str, base: Iterable[ReleaseFile], changes: Mapping[str, bytes | Path],
    directory: Path, *, include_hidden: bool = False,
) -> Contents:  # fmt: skip
    """Return the files of `base` with the changes. `directory` holds the new content during the deploy."""

    def read(file: File) -> bytes:
        return client.get(blob_name(site, file.digest))

    kept = {file.path: File(file.digest, file.size) for file in base}
    plan, outdated, warnings = [], list[str](), list[str]()
    for number, (path, content) in enumerate(changes.items()):
        check_path(site, path)
        local = content if isinstance(content, Path) else directory / str(number)
        if not isinstance(content, Path):
            local.write_bytes(content)
        plan.append(PlannedFile(site + path, local, local.stat().st_size))
    # The files that the release has were filtered when they were added.
    replacing = [file for file in plan if file.name.removeprefix(site) in kept]
    added = [file for file in plan if file.name.removeprefix(site) not in kept]
    hidden = HiddenFiles(include_hidden=include_hidden)
    added = hidden.without(added, site)
    hidden.report(warnings.append)
    if not (kept or added):
        raise Refused("nothing was changed, because the site would have no files left")
    for file in (plan := replacing + added):
        path = file.name.removeprefix(site)
        # Gateways prefer a precompressed copy, so visitors would still get the old content.
        copies = [it for it in _copies(kept, path) if it not in changes]
        if copies and (path not in kept or kept[path].digest != digest_of(file.path)):
            outdated += copies
    for path in outdated:
        del kept[path]
    if outdated:
        warnings.append(f"left out compressed copies of the old content: {names_text(outdated)}")
    contents = Contents(site, plan, kept, read)
    contents.warnings += warnings
    return contents
