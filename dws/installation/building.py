"""Building a new environment beside the current one, with the packages and files that an operator added.

pip installs dws and what dws needs. Every other package is taken from the current environment, because the
same name in an index may be a stranger's package. Only a compiled one is fetched again, for another Python,
and only from where it is known to have come.
"""

import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from dws.errors import ConfigError, DwsError
from dws.installation import packages
from dws.installation.commands import run
from dws.installation.environments import Environments
from dws.installation.packages import DWS, TOOLS, Package, name_in
from dws.installation.sources import Source
from dws.primitives.versions import is_at_least

#: Every release from _PROBE_SINCE on has this module. It loads the program, and describes it as JSON.
_PROBE: Final = "dws.cli.upgrade.probe"
_PROBE_SINCE: Final = (0, 7)
_PIP: Final = ("-I", "-m", "pip", "--disable-pip-version-check", "--no-cache-dir", "--no-input")
#: Files that belong to one version of Python.
_NOT_COPIED: Final = re.compile(r"bin/python[\d.]*|(.*/)?__pycache__/.*")


class NewEnvironment(NamedTuple):
    path: Path
    description: str
    """The output of its probe."""
    left_out: dict[str, str]
    """For each added package that its Python cannot have, the version and the reason."""


@contextmanager
def new_environment(
    environments: Environments, python: str, source: Source | None, say: Callable[[str], None]
) -> Iterator[NewEnvironment]:
    """Build, check and yield an environment. It is deleted after the block, unless it has come into use.

    Args:
        python: The interpreter of the new environment.
        source: The new dws, or None to keep the installed one.
    """
    old, built = environments.current, environments.new_path()
    try:
        _check_space(built.parent, packages.installed(packages.site_packages(old)).values())
        say(f"creating {built}")
        run(python, "-I", "-m", "venv", "--prompt", environments.prefix.name, *_venv_flags(old), built)
        # /tmp may be in memory, or too small for the packages.
        with tempfile.TemporaryDirectory(dir=built) as scratch:
            left_out = _Build(old, built, Path(scratch), say).fill(source)
        description = run(built / "bin/python", "-I", "-m", _PROBE, name=f"python -m {_PROBE}")
        environments.finish(built)
        yield NewEnvironment(built, description, left_out)
    finally:
        environments.settle()
        environments.prune()


def _check_space(directory: Path, installed: Iterable[Package]) -> None:
    """Raise DwsError unless the packages fit a second time. A full disk would also stop uploads."""
    needed_bytes = sum(file.stat().st_size for it in installed for file in it.files if file.exists())
    if (free_bytes := shutil.disk_usage(directory).free) < needed_bytes:
        raise DwsError(
            f"the new environment needs about {needed_bytes >> 20} MiB, but the disk of {directory} has only"
            f" {free_bytes >> 20} MiB free. Nothing was changed; free some space, and try again"
        )


def _venv_flags(environment: Path) -> Iterator[str]:
    """Yield the options with which an environment was made."""
    settings = (environment / "pyvenv.cfg").read_text("utf-8")
    if re.search(r"^include-system-site-packages\s*=\s*true", settings, re.M | re.I):
        yield "--system-site-packages"
    if (python := environment / "bin/python").is_file() and not python.is_symlink():
        yield "--copies"


class _Build:
    """Fills the empty environment `built` as the successor of `old`."""

    def __init__(self, old: Path, built: Path, scratch: Path, say: Callable[[str], None]) -> None:
        self._old, self._built, self._scratch, self._say = old, built, scratch, say
        self._python = built / "bin/python"
        self._old_site = packages.site_packages(old)
        [self._site] = built.glob("lib/python3*/site-packages")
        self._before = packages.installed(self._old_site)
        self._limits = packages.limits_of_added(self._before)
        self._is_same_python = self._site.parent.name == self._old_site.parent.name

    def fill(self, source: Source | None) -> dict[str, str]:
        """Install everything, and return what `NewEnvironment.left_out` has."""
        self._link([self._old / "pip.conf"])
        self._keep_newer_tools()
        # A new dws gets the latest versions of its dependencies, unless the operator has chosen one.
        needed = packages.needed_by([DWS], self._before) if source else set()
        renewed = {name for name in needed if name == DWS or not self._before[name].is_requested}
        kept = [it for name, it in self._before.items() if name not in renewed and name not in TOOLS]
        self._take_over(kept)
        self._install_dws(source, kept)
        # An app may use a package that only the previous dws has needed.
        self._take_over(self._missing())
        left_out = {} if self._is_same_python else self._fetch_compiled()
        self._link(self._own_files())
        self._compare()
        # The services cannot write bytecode. Some packages have unused files that do not compile.
        subprocess.run([self._python, "-I", "-Wignore", "-m", "compileall", "-qq", self._site], check=False)
        return left_out

    def _keep_newer_tools(self) -> None:
        for name, new in packages.installed(self._site).items():
            if (old := self._before.get(name)) and old.release > new.release:
                self._pip("uninstall", "--yes", name)
                self._take_over([old])

    def _missing(self) -> list[Package]:
        present = packages.installed(self._site)
        return [it for name, it in self._before.items() if name not in present]

    def _take_over(self, candidates: Iterable[Package]) -> None:
        """Link the files of those packages that work on the new Python."""
        minor = packages.minor_of(self._site)
        self._link(file for it in candidates if self._is_same_python or it.fits(minor) for file in it.files)

    def _install_dws(self, source: Source | None, kept: Sequence[Package]) -> None:
        wanted = [self._wheel_of(source) + source.extras] if source else self._before[DWS].requirements
        # A host that never compiled a package probably lacks the tools for that.
        flags = [f"--only-binary={it.name}" for it in kept if any("manylinux" in tag for tag in it.tags)]
        # Constraints limit versions, but make pip look up no name.
        attempts = [[*self._limits, *(f"{it.name}=={it.version}" for it in kept)], self._limits]
        if not self._is_same_python:
            attempts.append([])  # this may be a repair, and dws must come back even if an app cannot
        self._say("installing the packages")
        try:
            if wanted:
                self._install_first([([*flags, *wanted], constraints) for constraints in attempts])
        except DwsError as error:
            if "(constraint)" not in str(error):
                raise
            remedy = "A package that you have added has that constraint. Upgrade or uninstall it first"
            raise DwsError(f"{error}\n{remedy}") from None

    def _wheel_of(self, source: Source) -> str:
        """Fetch or build the source's wheel, and return its path."""
        if source.location.startswith("git+") and not shutil.which("git"):
            raise DwsError("a git URL needs the program git; install it, as with `apt install git`")
        self._say("fetching the new version")
        # setuptools would build inside a checkout, and pack all that an earlier build has left there.
        settings, folder = self._scratch / "setuptools.cfg", self._scratch / "wheel"
        settings.write_text(f"[build]\nbuild_base={self._scratch}/build\n[egg_info]\negg_base={self._scratch}")
        self._pip("wheel", "--no-deps", "--wheel-dir", folder, source.location, DIST_EXTRA_CONFIG=settings)
        [wheel] = folder.iterdir()
        name, version, _ = wheel.name.split("-", 2)
        if name != DWS.replace("-", "_"):
            raise ConfigError(f"this is the package {name}, and not {DWS}")
        if not is_at_least(version, _PROBE_SINCE):
            raise ConfigError(f"dws {version} cannot read the data of this host, which needs 0.7.0 or later")
        return str(wheel)

    def _fetch_compiled(self) -> dict[str, str]:
        """Install the added packages that did not fit the new Python. Return those that are still missing."""
        reasons = {it: self._fetch_again(it) for it in self._missing()}
        # A package may need others only on some versions of Python.
        check = subprocess.run([self._python, *_PIP, "check"], capture_output=True, text=True, check=False)
        lacks = re.findall(r"^(\S+) \S+ requires (\S+), which is not installed", check.stdout, re.M)
        # pip also checks the system's packages, if the environment can see them.
        own = ((user, name) for user, name in lacks if name_in(user) in self._before)
        left_out = {name_in(name): f"{name}: {user} needs it" for user, name in own}
        return left_out | {it.name: f"{it.name} {it.version}: {why}" for it, why in reasons.items() if why}

    def _fetch_again(self, package: Package) -> str:
        """Install a compiled package for the new Python. Return "", or why that is impossible."""
        try:
            if package.pinned_url:
                choices = [[package.pinned_url]]
            elif package.is_named_wheel and self._is_from_index(package):
                versions = (f"{package.name}{operator}{package.version}" for operator in ("==", ">="))
                choices = [["--only-binary=:all:", it] for it in versions]
            else:
                return "it is compiled for another Python, and its origin is unknown"
            self._install_first([(["--no-deps", *it], self._limits) for it in choices])
        except DwsError as error:
            return str(error).splitlines()[-1].strip()
        return ""

    def _is_from_index(self, package: Package) -> bool:
        """Return True if pip's index has the very wheel that is installed. Nothing of that wheel is run."""
        folder = self._scratch / "compared" / package.name
        tags = [tag.split("-") for tag in package.tags]
        self._pip(
            "download", "--no-deps", "--only-binary=:all:", "--dest", folder,
            f"--python-version=3.{packages.minor_of(self._old_site)}",
            *(flag for _, abi, platform in tags for flag in (f"--abi={abi}", f"--platform={platform}")),
            f"{package.name}=={package.version}",
        )  # fmt: skip
        return any(packages.came_from(package, wheel, self._old_site) for wheel in folder.iterdir())

    def _install_first(self, attempts: Sequence[tuple[Sequence[str], Sequence[str]]]) -> None:
        """Run `pip install` with each pair of arguments and constraints, until one succeeds."""
        (arguments, constraints), *others = attempts
        (file := self._scratch / "constraints.txt").write_text("\n".join(constraints))
        try:
            self._pip("install", "--constraint", file, *arguments)
        except DwsError:
            if not others:
                raise
            self._install_first(others)

    def _compare(self) -> None:
        """Say what has changed for the operator's packages, and keep their marks."""
        after = packages.installed(self._site)
        for name, new in after.items():
            old = self._before.get(name)
            if old and old.is_requested and old.version != new.version and name not in (DWS, *TOOLS):
                self._say(f"{name} changes from {old.version} to {new.version}")
            # pip has marked each name that it was given, and later upgrades would not renew those packages.
            if not (old and old.is_requested):
                for mark in (it for it in new.files if it.match("*.dist-info/REQUESTED")):
                    mark.unlink(missing_ok=True)

    def _own_files(self) -> Iterator[Path]:
        """Yield the files that an operator has put among those of the packages, such as a .pth file."""
        owned = {file for package in self._before.values() for file in package.files}
        # A switch moves the top-level entries that the new environment lacks.
        shared = (it for it in self._old.iterdir() if (self._built / it.name).is_dir() and it.name != "lib64")
        for file in (file for folder in shared for file in folder.rglob("*")):
            is_of_other_python = file.relative_to(self._old).as_posix().startswith("lib/python3")
            is_wanted = file.is_relative_to(self._old_site) or not is_of_other_python
            if is_wanted and file not in owned and (file.is_symlink() or not file.is_dir()):
                yield file

    def _link(self, files: Iterable[Path]) -> None:
        """Give files a second name in the new environment. pip replaces files, and never changes them."""
        for file in files:
            if not file.is_relative_to(self._old) or _NOT_COPIED.fullmatch(str(file.relative_to(self._old))):
                continue
            is_module = file.is_relative_to(self._old_site)
            old, new = (self._old_site, self._site) if is_module else (self._old, self._built)
            if os.path.lexists(file) and not os.path.lexists(target := new / file.relative_to(old)):
                _make_like(target.parent, file.parent)
                os.link(file, target, follow_symlinks=False)

    def _pip(self, command: str, *arguments: str | Path, **variables: Path) -> None:
        assignments = (f"{name}={value}" for name, value in {"TMPDIR": self._scratch, **variables}.items())
        run("env", *assignments, self._python, *_PIP, command, *arguments, name=f"pip {command}")


def _make_like(directory: Path, model: Path) -> None:
    """Create a directory and its missing parents, each with the owner and the mode of its counterpart."""
    if not directory.exists():
        _make_like(directory.parent, model.parent)
        directory.mkdir(0o700)
        os.chown(directory, model.stat().st_uid, model.stat().st_gid)
        shutil.copymode(model, directory)
