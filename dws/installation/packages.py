"""The packages of an environment, and how they get into its successor.

They are read from their files, so the environment's Python does not have to work.
"""

import json
import os
import re
from collections.abc import Collection, Iterable, Mapping
from importlib.metadata import Distribution, distributions
from pathlib import Path
from typing import Final, NamedTuple

from dws.errors import DwsError

DWS: Final = "dws-cluster"
#: venv installs these itself, in the versions that fit its Python.
_TOOLS: Final = ("pip", "setuptools")


class Package(NamedTuple):
    """An installed package.

    Attributes:
        requirements: The packages that it needs, except for its extras, as pip takes them.
        tags: The compatibility tags of its wheel, such as `py3-none-any`.
        url: Where pip got it, or "" if it came from an index.
        is_requested: True if the operator named it when installing it.
    """

    name: str
    version: str
    requirements: tuple[str, ...] = ()
    tags: tuple[str, ...] = ()
    url: str = ""
    is_requested: bool = False
    files: tuple[Path, ...] = ()

    @property
    def fits_any_python(self) -> bool:
        return any(tag.startswith("py3-none-") for tag in self.tags)


def site_packages(environment: Path) -> Path:
    """Return the directory that contains dws. If several versions of Python have one, return the newest."""
    found = [it.parent for it in environment.glob("lib/python3*/site-packages/dws_cluster-*.dist-info")]
    if not found:
        raise DwsError(f"dws is not installed in {environment}")
    return max(found, key=lambda it: [int(number) for number in re.findall(r"\d+", it.parent.name)])


def installed(site: Path) -> dict[str, Package]:
    # An interrupted pip can leave a directory without metadata.
    whole = (it for it in distributions(path=[str(site)]) if any(map(it.read_text, ("METADATA", "PKG-INFO"))))
    return {it.name: it for it in map(_package, whole)}


def _package(found: Distribution) -> Package:
    return Package(
        name=_name_in(found.name),
        version=found.version,
        requirements=tuple(it for it in found.requires or () if not re.search(r";.*\bextra\b", it)),
        tags=tuple(re.findall(r"^Tag: (\S+)", found.read_text("WHEEL") or "", re.M)),
        url=_url_in(found.read_text("direct_url.json")),
        is_requested=found.read_text("REQUESTED") is not None,
        files=tuple(Path(os.path.normpath(str(it.locate()))) for it in found.files or ()),
    )


def _name_in(requirement: str) -> str:
    return re.sub(r"[-_.]+", "-", re.split(r"[^\w.-]", requirement)[0]).lower()


def _url_in(direct_url: str | None) -> str:
    """Return the URL that a file direct_url.json records, in pip's syntax."""
    if direct_url is None:
        return ""
    origin = json.loads(direct_url)
    url = str(origin["url"])
    if commit := origin.get("vcs_info"):
        url = f"{commit['vcs']}+{url}@{commit['commit_id']}"
    return f"{url}#subdirectory={origin['subdirectory']}" if "subdirectory" in origin else url


def to_keep(packages: Mapping[str, Package], *, keeps_dws: bool) -> list[Package]:
    """Return the packages for the next environment. A new dws brings its own dependencies."""
    dropped = set(_TOOLS)
    if not keeps_dws:
        dropped |= {DWS} | {name for name in _needed_by(DWS, packages) if not packages[name].is_requested}
    return [package for name, package in sorted(packages.items()) if name not in dropped]


def _needed_by(name: str, packages: Mapping[str, Package]) -> list[str]:
    needed = [name]
    for each in needed:
        needed += {_name_in(it) for it in packages[each].requirements} & packages.keys() - set(needed)
    return needed


def pip_arguments(kept: Iterable[Package], copied: Collection[Package], operator: str) -> list[str]:
    """Return what pip must install so that all kept packages work. `operator` is `==` or `>=`."""
    arguments: list[str] = []
    for package in kept:
        if package in copied and (package.url or package.name == DWS):
            # pip must not look this name up, because a package of that name in an index is a stranger's.
            arguments += package.requirements
        elif package.url:
            arguments.append(package.url)
        else:
            arguments.append(f"{package.name}{operator}{package.version}")
            # A host that never compiled this package probably lacks the tools for that.
            if any("manylinux" in tag for tag in package.tags):
                arguments.append(f"--only-binary={package.name}")
    return list(dict.fromkeys(arguments))
