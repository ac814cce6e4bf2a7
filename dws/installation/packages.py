"""The packages of an environment, and what their files say about where they came from.

They are read from their files, so the environment's Python does not have to work.
"""

import json
import os
import re
import zipfile
from collections.abc import Iterable, Mapping
from importlib.metadata import Distribution
from pathlib import Path
from typing import Final, NamedTuple

from dws.errors import DwsError

DWS: Final = "dws-cluster"
#: venv installs these itself.
TOOLS: Final = ("pip", "setuptools")


class Package(NamedTuple):
    """An installed package.

    Attributes:
        requirements: The packages that it needs, except for its extras, as pip takes them.
        tags: The compatibility tags of its wheel, such as `py3-none-any`.
        pinned_url: Where pip got it, if a commit or a hash fixes what is there. Otherwise "".
        is_named_wheel: True if pip found its wheel by name. pip does not record in which index or folder.
        is_requested: True if the operator named it when installing it, or may have.
    """

    name: str
    version: str
    requirements: tuple[str, ...]
    tags: tuple[str, ...]
    pinned_url: str
    is_named_wheel: bool
    is_requested: bool
    files: tuple[Path, ...]

    def fits(self, minor: int) -> bool:
        """Return True if the package also works on Python 3.`minor`, which it was not installed for."""
        if not self.tags:
            return not any(file.suffix == ".so" for file in self.files)
        stable = (re.match(r"py3-none-|cp3(\d+)-abi3-", tag) for tag in self.tags)
        return any(it and int(it[1] or 0) <= minor for it in stable)

    @property
    def release(self) -> list[int]:
        return _numbers_in(self.version)


def site_packages(environment: Path) -> Path:
    """Return the directory that contains dws. If several versions of Python have one, return the newest."""
    found = [it.parent for it in environment.glob("lib/python3*/site-packages/dws_cluster-*.dist-info")]
    if not found:
        raise DwsError(f"dws is not installed in {environment}")
    return max(found, key=minor_of)


def minor_of(site: Path) -> int:
    """Return the minor version of the Python that a site-packages directory is for."""
    return _numbers_in(site.parent.name)[1]


def _numbers_in(text: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", text)]


def installed(site: Path) -> dict[str, Package]:
    # An interrupted pip can leave a directory without metadata.
    whole = (it for it in site.glob("*-info") if (it / "METADATA").exists() or (it / "PKG-INFO").exists())
    return {it.name: it for it in map(_package, sorted(whole))}


def _package(info: Path) -> Package:
    found = Distribution.at(info)
    origin = found.read_text("direct_url.json")
    # Debian 12's pip runs `setup.py install`, which leaves an .egg-info. That records no origin, and on that
    # Python, `files` would list the sources instead of the installed files.
    is_wheel = info.suffix == ".dist-info"
    files = (
        [info.parent / it for it in found.files or ()]
        if is_wheel
        else [info / it for it in (found.read_text("installed-files.txt") or "").splitlines()]
    )
    return Package(
        name=name_in(found.name),
        version=found.version,
        requirements=tuple(it for it in found.requires or () if not re.search(r";.*\bextra\b", it)),
        tags=tuple(re.findall(r"^Tag: (\S+)", found.read_text("WHEEL") or "", re.M)),
        pinned_url=_pinned_url_in(origin) if origin else "",
        is_named_wheel=is_wheel and origin is None,
        is_requested=not is_wheel or found.read_text("REQUESTED") is not None,
        files=tuple({Path(os.path.normpath(it)) for it in (*files, *info.rglob("*")) if not it.is_dir()}),
    )


def name_in(requirement: str) -> str:
    """Return the normalized name of the package in a requirement."""
    return re.sub(r"[-_.]+", "-", re.split(r"[^\w.-]", requirement)[0]).lower()


def _pinned_url_in(direct_url: str) -> str:
    """Return the URL in a file direct_url.json, in pip's syntax, or "" if its content may have changed."""
    origin = json.loads(direct_url)
    fragment = [f"subdirectory={origin['subdirectory']}"] if "subdirectory" in origin else []
    if commit := origin.get("vcs_info"):
        url = f"{commit['vcs']}+{origin['url']}@{commit['commit_id']}"
    elif digest := origin.get("archive_info", {}).get("hash"):
        url, fragment = origin["url"], [digest, *fragment]
    else:
        return ""
    return f"{url}#{'&'.join(fragment)}".removesuffix("#")


def needed_by(names: Iterable[str], packages: Mapping[str, Package]) -> set[str]:
    """Return these names, and those of the installed packages that they need, directly or not."""
    needed = list(names)
    for each in needed:
        needed += {name_in(it) for it in packages[each].requirements} & packages.keys() - set(needed)
    return set(needed)


def limits_of_added(packages: Mapping[str, Package]) -> list[str]:
    """Return the versions that the operator's packages need of others, as lines of a pip constraints file."""
    requested = (name for name, it in packages.items() if it.is_requested and name not in TOOLS)
    added = needed_by(requested, packages) - needed_by([DWS], packages)
    requirements = (it for name in sorted(added) for it in packages[name].requirements if "@" not in it)
    return [re.sub(r"\[.*?\]", "", it) for it in requirements]


def came_from(package: Package, wheel: Path, site: Path) -> bool:
    """Return True if a wheel has exactly the code that the package has installed in `site`."""
    modules = (it for it in package.files if it.suffix in (".py", ".so") and it.is_relative_to(site))
    code = {str(it.relative_to(site)): it for it in modules}
    with zipfile.ZipFile(wheel) as archive:
        names = set(archive.namelist())
        return bool(code) and all(it in names and archive.read(it) == code[it].read_bytes() for it in code)
