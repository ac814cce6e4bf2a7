"""Selects the files of a site in a project that was made for another host.

A project's `netlify.toml` is usually beside the folder with the built site, such as `dist`. Whether the user
deploys that folder or the whole project, the result is the folder's files together with `netlify.toml`.
"""

import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final

from dws.access.netlify_toml import NetlifyToml
from dws.access.password_lines import restricts_access
from dws.access.site_rules import FILE_MAX_BYTES
from dws.deploy.rule_files import RULE_PATHS, section_of, unapplied
from dws.errors import BadRequest, DwsError
from dws.primitives.plurals import names_text
from dws.protocol.urls import NETLIFY_TOML
from dws.sdk.inputs.file_scan import HiddenFiles, IncludeHidden, PlannedFile, scan_tree
from dws.sdk.inputs.ignore_patterns import IgnorePatterns, PatternUse

_Tell = Callable[[str], None]

_EDGE_FUNCTIONS: Final = "netlify/edge-functions"
_FOREIGN_FILES: Final = ("vercel.json", ".htaccess", _EDGE_FUNCTIONS)


def read_rules(path: Path) -> bytes:
    """Return a rule file's content. Of a file that is too large, return just enough to show that."""
    with path.open("rb") as file:
        return file.read(FILE_MAX_BYTES + 1)


def local_site(
    site: str, directory: Path, tell: _Tell, *, exclude: Sequence[str], follow_links: bool,
    include_hidden: IncludeHidden, use: PatternUse | None = None,
) -> list[PlannedFile]:  # fmt: skip
    """Return the files to deploy from a directory. `Site.scan` describes the options."""
    unwanted = IgnorePatterns(exclude, directory, use)
    config = None if unwanted.names(NETLIFY_TOML) else _find_config(directory, tell)
    folder = _local_publish_folder(config, follow_links, tell) if config == directory / NETLIFY_TOML else ""
    hidden = HiddenFiles(IgnorePatterns(exclude, directory / folder).lines, include_hidden=include_hidden)
    plan = scan_tree(
        directory / folder, f"{site}/", follow_links=follow_links, exclude=exclude, use=use,
        skips_hidden=hidden.skips,
    )  # fmt: skip
    if folder:
        plan = [file for file in plan if not unwanted.covers(folder + file.name.removeprefix(site))]
    hidden.report(tell)
    project = config.parent if config else directory.resolve().parent
    beside = [str(project / it) for it in ("vercel.json", _EDGE_FUNCTIONS) if (project / it).exists()]
    _warn_of_foreign_files([*(str(file.path) for file in (*plan, *hidden.files)), *beside], tell)
    if not plan:
        raise DwsError(f"{directory} has no files to deploy; nothing was changed. Did the build fail?")
    plan += apache_guards(hidden.files)
    return _with_config(site, plan, config) if config else plan


def apache_guards(hidden: Iterable[PlannedFile]) -> list[PlannedFile]:
    """Return the `.htaccess` files that restrict access. A deploy reviews them, and never stores them."""
    found = (it for it in hidden if it.name.lower().endswith("/.htaccess") and it.path.is_file())
    return sorted(it for it in found if restricts_access(it.name, read_rules(it.path)))


def uploaded_site(site: str, plan: list[PlannedFile], tell: _Tell) -> list[PlannedFile]:
    """Return the files to deploy among those of an uploaded folder, which may be a whole project."""
    files = {file.name.removeprefix(f"{site}/"): file for file in plan}

    def exists(path: str) -> bool:
        return path in files or any(it.startswith(f"{path}/") for it in files)

    _warn_of_foreign_files([*files, *filter(exists, [_EDGE_FUNCTIONS])], tell)
    if (config := files.get(NETLIFY_TOML)) is None:
        return plan
    if folder := _publish_folder(NetlifyToml(read_rules(config.path)), exists, tell):
        inside = (path for path in files if path.startswith(f"{folder}/"))
        plan = [files[path]._replace(name=site + path.removeprefix(folder)) for path in inside]
    return _with_config(site, plan, config.path)


def config_above(directory: Path) -> Path | None:
    """Return the nearest `netlify.toml` above a directory, within its repository."""
    return next(filter(Path.is_file, (it / NETLIFY_TOML for it in _parents(directory.resolve()))), None)


def _parents(folder: Path) -> Iterator[Path]:
    for parent in folder.parents:
        # Any user can put a file into a sticky directory such as /tmp.
        if not parent.is_dir() or parent.stat().st_mode & stat.S_ISVTX:
            return
        yield parent
        if (parent / ".git").exists():
            return


def _find_config(directory: Path, tell: _Tell) -> Path | None:
    """Return the `netlify.toml` that applies to a directory: its own, or that of the project around it."""
    if (directory / NETLIFY_TOML).is_file():
        return directory / NETLIFY_TOML
    if not directory.is_dir() or (path := config_above(directory)) is None:
        return None
    config = NetlifyToml(read_rules(path))
    if not any((path.parent / it).resolve() == directory.resolve() for it in config.publish):
        rule_files = filter(Path.is_file, (directory / it[1:] for it in RULE_PATHS))
        if any(section_of(read_rules(file)) for file in rule_files):
            tell(f"{path} is ignored, because {directory} is a downloaded release with its own rules")
            return None
        if config.publish:
            remedy = f"Correct `publish` in it, or deploy without it: --exclude {NETLIFY_TOML}"
            tell(unapplied(str(path), config, f"is for the folder {config.publish[0]}", remedy))
            return None
    tell(f"using the rules in {path}")
    return path


def _local_publish_folder(path: Path, follow_links: bool, tell: _Tell) -> str:
    config, project = NetlifyToml(read_rules(path)), path.parent.resolve()
    is_copy = any(project.as_posix().endswith(f"/{it}") for it in config.publish)
    if is_copy and not any((project / it / "index.html").exists() for it in config.publish):
        return ""
    folder = _publish_folder(config, lambda it: (project / it).exists(), tell)
    if not (follow_links or (project / folder).resolve().is_relative_to(project)):
        raise BadRequest(f"{path} publishes {folder}, a link out of the project; deploy that folder itself")
    return folder


def _publish_folder(config: NetlifyToml, exists: Callable[[str], bool], tell: _Tell) -> str:
    """Return the folder of the built site beside `netlify.toml`, or "" if the file is in the site itself."""
    # The build may have copied the file into the site. Vite's projects have an index.html too.
    is_site = exists("index.html") and not exists("package.json")
    for folder in config.publish:
        if folder == ".":
            return ""
        if not folder.startswith("..") and exists(f"{folder}/index.html" if is_site else folder):
            tell(f"deploying only the folder {folder}, which {NETLIFY_TOML} publishes")
            return folder
    if config.publish and not is_site:
        raise BadRequest(
            f"nothing was deployed: {NETLIFY_TOML} publishes the folder {config.publish[0]}, which is not"
            " among these files. Build the site first, or correct `publish`"
        )
    return ""


def _with_config(site: str, plan: list[PlannedFile], config: Path) -> list[PlannedFile]:
    own = PlannedFile(f"{site}/{NETLIFY_TOML}", config, config.stat().st_size)
    if not (others := [file for file in plan if file.name != own.name]):
        raise BadRequest(f"nothing was deployed: the site has no files besides {NETLIFY_TOML}")
    return sorted([own, *others])


def _warn_of_foreign_files(paths: Iterable[str], tell: _Tell) -> None:
    endings = tuple(f"/{name}" for name in _FOREIGN_FILES)
    if found := sorted({it for it in paths if f"/{it}".replace("\\", "/").lower().endswith(endings)}):
        tell(
            f"dws does not apply {names_text(found)}; write any passwords, redirects and headers from there"
            " in _headers and _redirects"
        )
