"""Prepares a release that differs from an earlier one in a few files."""

from collections.abc import Iterable, Mapping
from pathlib import Path

from dws.access.exposure import Guards, Transition, is_headers_file
from dws.access.site_rules import FILE_MAX_BYTES
from dws.deploy.deploy import Contents, digest_of
from dws.deploy.project import read_rules
from dws.deploy.release_files import ReleaseFile
from dws.deploy.rule_files import RULE_PATHS
from dws.protocol.names import check_path
from dws.protocol.releases import File, blob_name
from dws.protocol.urls import SUFFIXES
from dws.sdk.client import Client
from dws.sdk.inputs.file_scan import PlannedFile, names_text


def edited_contents(
    client: Client, site: str, base: Iterable[ReleaseFile], changes: Mapping[str, bytes | Path],
    directory: Path,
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
        # Gateways prefer a precompressed copy, so visitors would still get the old content.
        copies = kept.keys() & {path + suffix for suffix in SUFFIXES.values()} - changes.keys()
        if copies and (path not in kept or kept[path].digest != digest_of(local)):
            outdated += sorted(copies)
        # Every deploy compares the `_headers` file at the root.
        is_nested = is_headers_file(path) and path not in RULE_PATHS
        if is_nested and path in kept and kept[path].size <= FILE_MAX_BYTES:
            warnings += _password_warnings(path, read(kept[path]), read_rules(local))
    for path in outdated:
        del kept[path]
    if outdated:
        warnings.append(f"left out compressed copies of the old content: {names_text(outdated)}")
    contents = Contents(site, plan, kept, read)
    contents.warnings += warnings
    return contents


def _password_warnings(path: str, old: bytes, new: bytes) -> list[str]:
    changed = Transition(Guards({path: old}), Guards({path: new})).changed_passwords()
    return [f"this edit removes or changes a password in {it}" for it in changed]
