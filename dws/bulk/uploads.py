"""Uploads of local files, which pass the review first. A target without visitors takes every file."""

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import chain
from pathlib import Path

from msgspec import field

from dws.access.hidden_files import is_hidden, is_named, naming
from dws.access.visibility import is_public
from dws.bulk.review import FileChange
from dws.client.results import OnProgress, UploadResult
from dws.hazards import Consent, Hazard, require_accepted, unaccepted
from dws.primitives.plurals import names_text
from dws.routing.readers import Readers
from dws.sdk.calls import ClientCalls
from dws.sdk.inputs.arguments import LocalPath, checked_directory
from dws.sdk.inputs.file_scan import (
    PUBLISHING_ADVICE,
    HiddenFiles,
    IncludeHidden,
    PlannedFile,
    digest_of,
    scan_tree,
    with_page_names,
)
from dws.sdk.inputs.ignore_patterns import PatternUse
from dws.tenancy.config import ClusterConfig

_log = logging.getLogger("dws.client")


def hidden_files(
    config: Callable[[], ClusterConfig], exclude: Sequence[str] = (), *, include_hidden: IncludeHidden
) -> HiddenFiles:
    """Return an upload's filter, which leaves out hidden files only where visitors could read them."""
    return HiddenFiles(exclude, lambda name: is_public(config(), name), include_hidden=include_hidden)


class Upload(FileChange, kw_only=True):
    """A change whose review also decides which of its hidden files visitors get.

    They get a file that the owner names now, or has named before. A secret needs no consent if they already
    get the same content under its name.

    Attributes:
        files: The stored files that are on disk.
        extras: The metadata to store with the named files. The review fills it in.
        withheld: The files in a public place that visitors will not get. The review fills it in.
    """

    hidden: HiddenFiles
    files: Sequence[PlannedFile] = ()
    extras: dict[str, dict[str, str]] = field(default_factory=dict)
    withheld: Sequence[str] = ()

    def report(self, tell: Callable[[str], None]) -> None:
        """Name the hidden files that are left out or withheld."""
        self.hidden.report(tell)
        if self.withheld:
            tell(f"visitors do not get hidden files: {names_text(self.withheld)}; {PUBLISHING_ADVICE}")

    async def _hazards(self) -> list[Hazard]:
        config = self.config = self.config or await self.client.internal.config()
        hazards = await super()._hazards()
        secrets = Consent().including(hazards).secrets
        hidden = [it for it in (*self.stored, *self.copied) if is_hidden(it) and is_public(config, it)]
        needing_name = await self.client.internal.runner.offload(withheld_unless_named, config, hidden)
        files = [it for it in self.files if it.name in secrets]
        pages = await self.client.stat({*hidden, *(it.name for it in files)})
        records = (it.record for it in pages if it)
        served = {it.name: it.digest for it in records if is_named(it) or it.name not in needing_name}
        # The change goes on only if all of its secrets are accepted.
        named = {*served, *secrets, *self.consent.secrets, *self.hidden.included}
        self.extras = {it: naming(it) for it in hidden if self.hidden.includes_all or it in named}
        self.withheld = sorted(needing_name - self.extras.keys())
        same = (it.name for it in files if it.name in served and served[it.name] == digest_of(it.path))
        return unaccepted(hazards, await self.client.internal.runner.offload(Consent.of, same))


def withheld_unless_named(config: ClusterConfig, names: Iterable[str]) -> set[str]:
    """Return the hidden files in public places among some names, except those that a mark or policy names."""
    return set(filter(Readers(config).hidden_ways, names))


def check_patterns(
    use: PatternUse, to: str, config: ClusterConfig, files: Iterable[PlannedFile], removed: Iterable[str] = ()
) -> None:
    """Raise Unsafe if a pattern seems to be meant for files that would be published or removed."""
    names = chain((it.name for it in files if is_public(config, it.name)), removed)
    require_accepted(use.hazards(to, list(names) if use.unmatched else []), Consent())


class UploadCalls(ClientCalls):
    """The client methods that upload many files."""

    async def upload(
        self, directory: LocalPath, to: str = "/", *, follow_links: bool = False, exclude: Sequence[str] = (),
        copies: int | None = None, keep_s: float | None = None, if_absent: bool = False,
        timeout_s: float = 60.0, on_progress: OnProgress = None, include_hidden: bool = False,
        allow_secret: Sequence[str] = (), allow_public: bool = False, allow_unseen: bool = False,
        allow_losses: bool = False,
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
            include_hidden: Publish the hidden files, such as `.git/` or `prod.env`, where visitors can read.
            allow_secret: The secret files, such as private keys, that visitors are meant to read.
            allow_public: Go on even if a password or a blocking rule ends, or misses its files.
            allow_unseen: Store the files although visitors get a deployed release instead.
            allow_losses: Go on even if visitors would need both a file's password and a wider one.

        Raises:
            BadName: Some files cannot be stored. The error lists them all, and nothing was sent.
            Unsafe: The upload would publish a secret or protected files, or would have no effect.
            NotInForce: The files are stored, but a host that is away lacks their passwords.
        """
        calls, directory = ClientCalls(self._runner, timeout_s=timeout_s), checked_directory(directory)
        config, use = await calls.internal.config(), PatternUse(exclude)
        hidden = hidden_files(lambda: config, exclude, include_hidden=include_hidden or allow_secret)
        scan = partial(
            scan_tree, follow_links=follow_links, exclude=exclude, use=use, skips_hidden=hidden.skips
        )
        files = await self._runner.offload(scan, directory, to)
        await self._runner.offload(check_patterns, use, to, config, files)
        consent = Consent.of(
            with_page_names(allow_secret, files), allow_public=allow_public, allow_unseen=allow_unseen,
            allow_losses=allow_losses,
        ).within(to)  # fmt: skip
        stored = {it.name: it.head for it in files}
        change = Upload(
            calls, consent, stored, left_out=hidden.files, config=config, hidden=hidden, files=files
        )
        async with change:
            for warning in use.warnings():
                _log.warning("%s", warning)
            change.report(_log.warning)
            return await calls.upload_files(
                files, copies=copies, keep_s=keep_s, if_absent=if_absent, timeout_s=timeout_s,
                on_progress=on_progress, extras=change.extras,
            )  # fmt: skip

    async def upload_files(
        self, files: Sequence[tuple[str, LocalPath, int]], *, copies: int | None = None,
        keep_s: float | None = None, if_absent: bool = False, timeout_s: float = 60.0,
        on_progress: OnProgress = None, allow_secret: Sequence[str] = (), allow_public: bool = False,
        allow_unseen: bool = False, allow_losses: bool = False, include_hidden: bool = False,
        extras: Mapping[str, Mapping[str, str]] | None = None,
    ) -> UploadResult:  # fmt: skip
        """Store files given as (page name, path, size) tuples, hidden or not, and otherwise like `upload`.

        `extras` maps a name to its user metadata.
        """
        plan = [PlannedFile(name, Path(path), size) for name, path, size in files]
        calls = ClientCalls(self._runner, timeout_s=timeout_s)
        consent = Consent.of(
            with_page_names(allow_secret, plan), allow_public=allow_public, allow_unseen=allow_unseen,
            allow_losses=allow_losses,
        ).within("/")  # fmt: skip
        hidden = HiddenFiles(include_hidden=include_hidden)
        change = Upload(calls, consent, {it.name: it.head for it in plan}, hidden=hidden, files=plan)
        async with change:
            change.report(_log.warning)
            flagged = {name: {**(extras or {}).get(name, {}), **flag} for name, flag in change.extras.items()}
            return await calls.upload_files(
                plan, copies=copies, keep_s=keep_s, if_absent=if_absent, timeout_s=timeout_s,
                on_progress=on_progress, extras={**(extras or {}), **flagged},
            )  # fmt: skip
