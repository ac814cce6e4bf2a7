"""Selects the files to deploy from an unpacked zip, or from a folder that was uploaded to the console."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from dws.access.netlify_toml import NetlifyToml
from dws.deploy.project import apache_guards, config_above, read_rules, uploaded_site
from dws.deploy.rule_files import RULE_PATHS, section_of, unapplied
from dws.deploy.zip_files import ZipLimits, unpack
from dws.errors import BadRequest
from dws.primitives.plurals import names_text
from dws.protocol.urls import NETLIFY_TOML
from dws.sdk.inputs.file_scan import HiddenFiles, IncludeHidden, PlannedFile
from dws.sdk.inputs.ignore_patterns import IgnorePatterns, PatternUse


class Selection(NamedTuple):
    """The files to deploy, and those that were left out because they are hidden."""

    plan: list[PlannedFile]
    hidden: HiddenFiles


def select_files(
    site: str, files: list[PlannedFile], tell: Callable[[str], None], *, include_hidden: IncludeHidden,
    exclude: Sequence[str] = (), folder: Path | None = None, use: PatternUse | None = None,
) -> Selection:  # fmt: skip
    """Apply the options of `Site.scan` to a list of files. Raises BadRequest if no file remains.

    `folder` is the local directory that the files came from, if it is known.
    """
    unwanted = IgnorePatterns(exclude, folder, use)
    hidden = HiddenFiles(unwanted.lines, include_hidden=include_hidden)

    def wanted(files: list[PlannedFile]) -> list[PlannedFile]:
        return [it for it in files if not unwanted.covers(it.name.removeprefix(f"{site}/"))]

    # The patterns apply both to a whole project and to the folder that it publishes.
    if not (plan := hidden.without(wanted(uploaded_site(site, wanted(files), tell)), site)):
        reason = (
            f"left out hidden files: {names_text(hidden.names)}"
            if hidden.names
            else "all of them are excluded"
        )
        raise BadRequest(f"there are no files to deploy: {reason}")
    return Selection(plan + apache_guards(hidden.files), hidden)


def zipped_site(
    site: str, source: Path, directory: Path, tell: Callable[[str], None], *, include_hidden: IncludeHidden,
    exclude: Sequence[str], use: PatternUse | None = None,
) -> list[PlannedFile]:  # fmt: skip
    """Unpack a local zip to `directory`, and return the files to deploy."""
    top = list[str]()
    files = unpack(source, site, directory, ZipLimits(), tell, top.append)
    folder = Path(*top) if top else source.with_suffix("")
    plan, hidden = select_files(
        site, files, tell, include_hidden=include_hidden, exclude=exclude, folder=folder, use=use
    )
    hidden.report(tell)
    is_settled = IgnorePatterns(exclude, folder, use).names(NETLIFY_TOML) or _has_netlify_rules(site, plan)
    if not is_settled and (config := config_above(source)):
        remedy = f"Add it to the zip, or deploy without it: --exclude {NETLIFY_TOML}"
        tell(unapplied(str(config), NetlifyToml(read_rules(config)), "is not in the zip", remedy))
    return plan


def _has_netlify_rules(site: str, plan: list[PlannedFile]) -> bool:
    """Return True if a site has a `netlify.toml`, or is a downloaded release with the rules from one."""
    files = {file.name.removeprefix(site): file.path for file in plan}
    rule_files = filter(None, map(files.get, RULE_PATHS))
    return f"/{NETLIFY_TOML}" in files or any(section_of(read_rules(it)) for it in rule_files)
