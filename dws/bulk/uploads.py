"""Uploads of local files, which pass the review first. A target without visitors takes every file."""

import logging
import os
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from dws.access.exposure import Transition, is_password_file
from dws.access.password_lines import may_set_passwords
from dws.access.replaced_pages import is_public
from dws.access.site_rules import FILE_MAX_BYTES
from dws.bulk.review import review_files
from dws.client.results import OnProgress, UploadResult
from dws.hazards import Consent, Hazard, require_accepted
from dws.sdk.calls import ClientCalls
from dws.sdk.inputs.arguments import LocalPath, checked_directory
from dws.sdk.inputs.file_scan import HIDDEN_PATTERNS, PlannedFile, names_text, scan_tree
from dws.sdk.inputs.ignore_patterns import IgnorePatterns, PatternUse
from dws.sdk.stored_guards import local_guards, upload_transition
from dws.sdk.transport.hosts_behind import require_in_force
from dws.tenancy.config import ClusterConfig

_log = logging.getLogger("dws.client")


class HiddenFiles:
    """The hidden files that an upload leaves out, because visitors could read them.

    As in a deploy, a pattern in `exclude` such as `!.htaccess` includes a hidden file.
    """

    def __init__(self, config: Callable[[], ClusterConfig], to: str, exclude: Sequence[str]) -> None:
        self._config, self._prefix = config, to.rstrip("/") + "/"
        self._patterns = IgnorePatterns((*HIDDEN_PATTERNS, *exclude))
        self.names: list[str] = []
        self.password_files: dict[str, bytes] = {}

    def skips(self, name: str, path: Path) -> bool:
        """Return True to leave out a hidden file or folder. This is the `skips_hidden` argument of `scan`."""
        if not (self._patterns.names(name.removeprefix(self._prefix)) and is_public(self._config(), name)):
            return False
        self.names.append(name)
        if may_set_passwords(name) and path.is_file():
            self.password_files[name] = PlannedFile(name, path, 0).head(FILE_MAX_BYTES)
        return True


async def review_upload(client: ClientCalls, /, files: Iterable[PlannedFile], **more: Any) -> list[Hazard]:
    """Return the hazards of storing local files. The other arguments are those of `review_files`."""
    by_name = {it.name: it for it in files}
    return await review_files(client, by_name, lambda name, size: by_name[name].head(size), **more)


async def sets_password(client: ClientCalls, /, files: Sequence[PlannedFile]) -> bool:
    """Return True if storing local files would add a password to the stored ones, or replace one."""
    if not any(is_password_file(it.name) for it in files):
        return False
    guards = await client.internal.runner.offload(local_guards, files)
    change = await upload_transition(await client.stat(list(guards)), guards, client.get_many, _log.debug)
    return bool(Transition(change.after, change.before).changed_passwords())


async def _store(client: ClientCalls, files: Sequence[PlannedFile], **options: Any) -> UploadResult:
    protects = await sets_password(client, files)
    result = await client.upload_files(files, **options)
    if protects:
        await require_in_force(client.internal.runner)
    return result


def secret_names(paths: Sequence[str], files: Iterable[PlannedFile], to: str = "") -> list[str]:
    """Return the page names that a user means by page names, paths below the target, or local paths."""
    local = set(map(os.path.abspath, paths))
    names = [it.name for it in files if os.path.abspath(it.path) in local] if paths else []
    return [*paths, *names, *(f"{to.rstrip('/')}/{it.removeprefix('/')}" for it in paths)]


class UploadCalls(ClientCalls):
    """The client methods that upload many files."""

    async def upload(
        self, directory: LocalPath, to: str = "/", *, follow_links: bool = False, exclude: Sequence[str] = (),
        copies: int | None = None, keep_s: float | None = None, if_absent: bool = False,
        timeout_s: float = 60.0, on_progress: OnProgress = None, include_hidden: bool = False,
        allow_secret: Sequence[str] = (), allow_public: bool = False, allow_unseen: bool = False,
    ) -> UploadResult:  # fmt: skip
        """Store every file below `directory` as a page under the prefix `to`.

        The files are spread over the web servers in batches. Each batch is atomic, but the whole tree is not.
        Unchanged files are skipped. `_headers` files, which can set passwords, are stored before the pages
        that they protect, and expire after them. See `put` for the other arguments.

        Args:
            follow_links: Store the targets of symbolic links. By default, a link is an error.
            exclude: Patterns in .gitignore syntax, relative to `directory`, or local paths, for files to
                leave out. A pattern that matches nothing is logged as a warning.
            if_absent: Raise Conflict instead of replacing a page that already exists.
            include_hidden: Store names that start with a dot even where visitors can read them.
            allow_secret: The secret files, such as private keys, that visitors are meant to read.
            allow_public: Go on even if a password or a blocking rule ends, or misses its files.
            allow_unseen: Store the files although visitors get a deployed release instead.

        Raises:
            BadName: Some files cannot be stored. The error lists them all, and nothing was sent.
            Unsafe: The upload would publish a secret or protected files, or would have no effect.
        """
        calls = ClientCalls(self._runner, timeout_s=timeout_s)
        directory, use, config = (
            checked_directory(directory),
            PatternUse(exclude),
            await calls.internal.config(),
        )
        hidden = HiddenFiles(lambda: config, to, exclude)
        scan = partial(scan_tree, directory, to, follow_links=follow_links, exclude=exclude, use=use)
        files = await self._runner.offload(
            lambda: scan(skips_hidden=None if include_hidden else hidden.skips)
        )
        hazards = await review_upload(calls, files, config=config, left_out=hidden.password_files)
        secrets = secret_names(allow_secret, files, to)
        require_accepted(hazards, Consent.of(secrets, allow_public=allow_public, allow_unseen=allow_unseen))
        for warning in use.warnings():
            _log.warning("%s", warning)
        if hidden.names:
            _log.warning(
                "left out hidden files: %s; include_hidden=True stores them", names_text(hidden.names)
            )
        return await _store(
            calls, files, copies=copies, keep_s=keep_s, if_absent=if_absent, timeout_s=timeout_s,
            on_progress=on_progress,
        )  # fmt: skip

    async def upload_files(
        self, files: Sequence[tuple[str, LocalPath, int]], *, copies: int | None = None,
        keep_s: float | None = None, if_absent: bool = False, timeout_s: float = 60.0,
        on_progress: OnProgress = None, allow_secret: Sequence[str] = (), allow_public: bool = False,
        allow_unseen: bool = False,
    ) -> UploadResult:  # fmt: skip
        """Store files given as (page name, path, size) tuples, hidden or not, and otherwise like `upload`."""
        plan = [PlannedFile(name, Path(path), size) for name, path, size in files]
        calls = ClientCalls(self._runner, timeout_s=timeout_s)
        hazards = await review_upload(calls, plan)
        secrets = secret_names(allow_secret, plan)
        require_accepted(hazards, Consent.of(secrets, allow_public=allow_public, allow_unseen=allow_unseen))
        return await _store(
            calls, plan, copies=copies, keep_s=keep_s, if_absent=if_absent, timeout_s=timeout_s,
            on_progress=on_progress,
        )  # fmt: skip
