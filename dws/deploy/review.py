"""Finds what the activation of a release would take from a site: passwords, edits and files."""

from collections.abc import Collection, Iterable, Mapping
from itertools import islice
from typing import Final

from msgspec import Struct

from dws.access.exposure import Guards, is_password_file
from dws.access.site_rules import Rules
from dws.deploy.changes import Changes
from dws.deploy.hashed_assets import is_hashed_asset
from dws.deploy.versions import UNREADABLE, SiteVersions
from dws.protocol.names import folders_above
from dws.protocol.releases import GRACE_COMPARED_MAX, Release, SiteState
from dws.protocol.urls import is_rules_file, uncompressed
from dws.sdk.inputs.file_scan import hidden_among, names_text
from dws.sdk.inputs.name_order import unusual_first

#: Every gateway reads the site's release list, so the edited paths in it must stay short.
_EDITED_MAX_CHARS: Final = 500
_LINGERING_MAX: Final = 1_000


class Review(Struct):
    """The difference between the live site and a release. `Comparison` describes the fields for passwords.

    Attributes:
        live: The number of the active release, or 0.
        changed: The paths that are added, replaced or removed. It is empty for a site without a release.
        replaced_edits: Those of them that were edited since the last deploy.
        lingering: Removed files that a grace period keeps available, except the assets that it is meant for.
        unblocked: The public paths that lose a rule such as `/drafts/* /404.html 404!`.
        exposes: True if anyone can read something that needed a password.
        is_open: True if the new release is known to have no passwords.
        incomplete: The reason why the comparison failed, or "".
        paths: All paths of the new release. Only `Site.review` fills this in.
        hidden_site: The outer site whose files a first release hides, or "".
        hidden_domains: The domains of inner folders whose ordinary pages a first release hides.
        summary: Lines that name the first of the `changed` paths.
    """

    live: int
    changed: Collection[str] = ()
    replaced_edits: list[str] = []
    lingering: list[str] = []
    lost: list[str] = []
    unprotected: list[str] = []
    unblocked: list[str] = []
    exposes: bool = False
    changes_password: bool = False
    is_open: bool = False
    incomplete: str = ""
    paths: Collection[str] = ()
    hidden_site: str = ""
    hidden_domains: list[str] = []
    summary: list[str] = []

    @property
    def needs_consent(self) -> bool:
        hides = self.hidden_site or self.hidden_domains
        return bool(self.exposes or self.unblocked or self.replaced_edits or self.incomplete or hides)

    @property
    def warnings(self) -> list[str]:
        live, warnings = f"release {self.live}" if self.live else "the site", []
        if self.incomplete:
            warnings.append(f"cannot compare the passwords with those of {live}: {self.incomplete}")
        if self.lost:
            result = ", so anyone can read that content" if self.exposes else ""
            warnings.append(
                f"this release lacks the password that {live} has for {names_text(self.lost)}{result}"
            )
        if self.unblocked:
            warnings.append(unblocked_warning(self.live, self.unblocked))
        if self.replaced_edits:
            warnings.append(
                "this release replaces edits that were made since the last deploy:"
                f" {names_text(self.replaced_edits)}; to keep them, copy them from {live} to your files"
            )
        if self.hidden_site:
            warnings.append(
                f"this release starts a site of its own, which hides the files that {self.hidden_site} has in"
                " this folder; to change those, deploy that whole site instead"
            )
        if self.hidden_domains:
            warnings.append(
                f"this release also replaces the files of {names_text(self.hidden_domains)}, because it"
                " covers their folders"
            )
        return warnings


async def review_activation(
    versions: SiteVersions, live: Release | None, manifest: bytes, *, is_preview: bool = False,
    old_paths: Mapping[str, str] | None = None,
) -> Review:  # fmt: skip
    """Compare a site with a release. `old_paths` has its renames by new path, if they are known."""
    review, old = Review(live.number if live else 0), live.manifest if live else b""
    try:
        if live is None and not is_preview:
            review.hidden_site = await versions.outer_site_with_files()
        if manifest and not old and not is_preview:
            review.hidden_domains = await versions.domains_of_inner_pages()
        if live and old and manifest:
            added = set[str]()
            written, removed = await versions.blobs.difference(old, manifest, added.add)
            review.summary = Changes(sorted(added), sorted(written.keys() - added), sorted(removed)).summary()
            review.changed = written.keys() | removed.keys()
            review.lingering = await _lingering_among(versions, removed, manifest)
            if live.edited and old_paths is None and not is_preview:
                review.replaced_edits = edits_among(review.changed, live.edited)
            if old_paths is None:
                # A folder that was renamed before the deploy leaves its password behind.
                origins = {
                    file: path for path, file in removed.items() if file.size and not is_rules_file(path)
                }
                old_paths = {path: origins[file] for path, file in written.items() if file in origins}
            if old_paths or "/_redirects" in review.changed:
                review.unblocked = await versions.unblocked(old, manifest, old_paths)
        has_same_rules = bool(old and manifest) and not any(map(is_password_file, review.changed))
        was_open = live is not None and live.is_open
        review.is_open = (has_same_rules and was_open) or await _is_open(versions, manifest)
        if old_paths or not (has_same_rules or was_open or await _is_open(versions, old)):
            found = await versions.compare(old, manifest, old_paths=old_paths, is_preview=is_preview)
            # A key that may only deploy must not learn the names of private ordinary pages.
            review.lost = sorted(found.lost if old and manifest else found.exposed)
            review.unprotected, review.exposes = sorted(found.unprotected), bool(found.exposed)
            review.changes_password = found.changes_password
    except UNREADABLE as error:
        # A damaged release must not prevent the deploy that replaces it.
        review.incomplete = str(error)
    return review


async def lingering_files(versions: SiteVersions, state: SiteState, now: float) -> list[str]:
    """Return the files that the active release lacks, but that the latest replaced releases still serve."""
    manifest, removed = state.kept_release(state.shown).manifest, set[str]()
    for old in {it.manifest for it in state.in_grace(now)[:GRACE_COMPARED_MAX] if it.manifest}:
        removed.update(_first_lingering(await versions.missing_from(manifest, old)))
    return await _lingering_among(versions, removed, manifest)


async def _lingering_among(versions: SiteVersions, removed: Iterable[str], manifest: bytes) -> list[str]:
    candidates = _first_lingering(removed)
    if not (candidates and manifest):
        return candidates
    rules = Rules.parse(redirects=await versions.blobs.rule_file(manifest, "/_redirects"))
    return [it for it in candidates if rules.forced_target(it, "") is None]


def unblocked_warning(live: int, paths: list[str]) -> str:
    return f"this release publishes content that the rules of release {live} block: {names_text(paths)}"


def edit_record(paths: Iterable[str]) -> tuple[str, ...]:
    """Return the value of `Release.edited`. If there are too many paths, their folders stand for them."""
    record = set(paths)
    while sum(map(len, record)) > _EDITED_MAX_CHARS:
        depth = max(it[:-1].count("/") for it in record)
        record = {it[: it.rindex("/", 0, -1) + 1] if it[:-1].count("/") == depth else it for it in record}
    return tuple(sorted(record))


def edits_among(paths: Iterable[str], record: Iterable[str]) -> list[str]:
    edited = set(record)
    return sorted(it for it in paths if not edited.isdisjoint([it, *folders_above(it)]))


async def _is_open(versions: SiteVersions, manifest: bytes) -> bool:
    return not Guards(await versions.password_files(manifest)).password_rules


def _first_lingering(removed: Iterable[str]) -> list[str]:
    return list(islice(filter(_lingers, unusual_first(removed)), _LINGERING_MAX))


def _lingers(path: str) -> bool:
    page = uncompressed(path)
    is_gone = page.endswith((".html", ".htm")) or is_rules_file(path) or hidden_among([path])
    return not (is_gone or is_hashed_asset(page))
