"""Building a new environment beside the current one, with the packages and files that an operator added."""

import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from dws.errors import ConfigError, DwsError
from dws.installation import packages
from dws.installation.commands import run
from dws.installation.environments import FALLBACK_FILE, NUMBER_FILE, Environments
from dws.installation.sources import Source
from dws.primitives.versions import is_at_least

#: Every release from _PROBE_SINCE on has this module. It loads the program, and describes it as JSON.
_PROBE: Final = "dws.cli.upgrade.probe"
_PROBE_SINCE: Final = (0, 7)
_PIP: Final = ("-I", "-m", "pip", "--disable-pip-version-check", "--no-cache-dir", "--no-input", "--quiet")
#: Files that belong to one environment or to one version of Python.
_NOT_COPIED: Final = re.compile(rf"{NUMBER_FILE}|{FALLBACK_FILE}|bin/python[\d.]*|(.*/)?__pycache__/.*")


class NewEnvironment(NamedTuple):
    path: Path
    description: str
    """The output of its probe."""


@contextmanager
def new_environment(
    environments: Environments, python: str, source: Source | None, say: Callable[[str], None]
) -> Iterator[NewEnvironment]:
    """Build, check and yield an environment. It is deleted after the block, unless it has come into use.

    Args:
        python: The interpreter of the new environment.
        source: The new dws, or None to keep the installed one.
    """
    built = environments.new_path()
    try:
        _build(environments.current, built, python, source, say)
        description = run(built / "bin/python", "-I", "-m", _PROBE, name=f"python -m {_PROBE}")
        environments.finish(built)
        yield NewEnvironment(built, description)
    finally:
        environments.settle()
        environments.prune()


def _build(old: Path, built: Path, python: str, source: Source | None, say: Callable[[str], None]) -> None:
    old_site = packages.site_packages(old)
    before = packages.installed(old_site)
    _check_space(built.parent, packages.to_keep(before, keeps_dws=True))
    say(f"creating {built}")
    run(python, "-I", "-m", "venv", built)
    [site] = built.glob("lib/python3*/site-packages")

    def copy(files: Iterable[Path]) -> None:
        for file in files:
            is_module = file.is_relative_to(old_site)
            if file.is_relative_to(old) and not _NOT_COPIED.fullmatch(str(file.relative_to(old))):
                _link(file, site / file.relative_to(old_site) if is_module else built / file.relative_to(old))

    kept = packages.to_keep(before, keeps_dws=source is None)
    is_same_python = site.parent.name == old_site.parent.name
    copied = [it for it in kept if it.files and (is_same_python or it.fits_any_python)]
    copy([old / "pip.conf", *(file for package in copied for file in package.files)])
    # /tmp may be in memory, or too small for the packages.
    with tempfile.TemporaryDirectory(dir=built) as scratch:
        pip = ("env", f"TMPDIR={scratch}", built / "bin/python", *_PIP)
        dws = [_wheel_of(source, pip, Path(scratch), say) + source.extras] if source else []
        say("installing the packages")
        try:
            run(*pip, "install", *dws, *packages.pip_arguments(kept, copied, "=="), name="pip install")
        except DwsError:
            if not kept:
                raise
            say("pip cannot install the same versions of all packages; trying with newer ones")
            run(*pip, "install", *dws, *packages.pip_arguments(kept, copied, ">="), name="pip install")
    copy(_own_files(old, old_site, built, before.values()))
    after = packages.installed(site)
    for package in kept:
        if (new := after.get(package.name)) and new.version != package.version:
            say(f"{package.name} changes from {package.version} to {new.version}")
    # The services cannot write bytecode. Some packages have files that do not compile, and are never loaded.
    subprocess.run([built / "bin/python", "-I", "-m", "compileall", "-qq", site], check=False)


def _check_space(directory: Path, installed: Iterable[packages.Package]) -> None:
    """Raise DwsError unless the packages fit a second time. A full disk would also stop uploads."""
    needed_bytes = sum(file.stat().st_size for it in installed for file in it.files if file.exists())
    if (free_bytes := shutil.disk_usage(directory).free) < needed_bytes:
        raise DwsError(
            f"the new environment needs about {needed_bytes >> 20} MiB, but the disk of {directory} has only"
            f" {free_bytes >> 20} MiB free. Nothing was changed; free some space, and try again"
        )


def _wheel_of(source: Source, pip: tuple[str | Path, ...], scratch: Path, say: Callable[[str], None]) -> str:
    """Fetch or build the source's wheel, and return its path."""
    if source.location.startswith("git+") and not shutil.which("git"):
        raise DwsError("a git URL needs the program git; install it, as with `apt install git`")
    say("fetching the new version")
    run(*pip, "wheel", "--no-deps", "--wheel-dir", scratch / "wheel", source.location, name="pip wheel")
    [wheel] = (scratch / "wheel").iterdir()
    name, version, _ = wheel.name.split("-", 2)
    if name != packages.DWS.replace("-", "_"):
        raise ConfigError(f"this is the package {name}, and not {packages.DWS}")
    if not is_at_least(version, _PROBE_SINCE):
        raise ConfigError(f"dws {version} cannot read the data of this host, which needs dws 0.7.0 or later")
    return str(wheel)


def _own_files(old: Path, old_site: Path, built: Path, installed: Iterable[packages.Package]) -> list[Path]:
    """Return the files that an operator has put among those of the packages, such as a .pth file."""
    owned = {file for package in installed for file in package.files}
    shared = [it for it in old.iterdir() if it.name not in ("lib", "lib64") and (built / it.name).is_dir()]
    found = (file for folder in (old_site, *shared) for file in folder.rglob("*"))
    return [file for file in found if file not in owned and (file.is_symlink() or not file.is_dir())]


def _link(file: Path, target: Path) -> None:
    """Give a file a second name, unless that name is taken. pip replaces files, and never changes them."""
    if os.path.lexists(file) and not os.path.lexists(target):
        target.parent.mkdir(parents=True, exist_ok=True)
        os.link(file, target, follow_symlinks=False)
