"""Builds with the real pip and venv, a stand-in for dws, and a folder as the only package index.

tests/systemd/test_upgrade.py builds environments for dws itself.
"""

import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from dws.errors import DwsError
from dws.installation.building import new_environment
from dws.installation.environments import Environments
from dws.installation.packages import installed, site_packages
from dws.installation.sources import Source

STAND_IN = {"dws/cli/upgrade/probe.py": "print('{}')"}
#: With these, pip reaches the real index.
USUAL_VARIABLES = dict(os.environ)
MACHINE = f"linux_{os.uname().machine}"
OLD_TAG, NEW_TAG = (f"cp3{it}-cp3{it}-{MACHINE}" for it in (10, sys.version_info.minor))


def wheel(folder: Path, name: str, version: str, files: dict, *needs: str, tag: str = "py3-none-any") -> Path:
    info = f"{name}-{version}.dist-info"
    metadata = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}"]
    files = files | {
        f"{info}/METADATA": "\n".join([*metadata, *(f"Requires-Dist: {it}" for it in needs)]),
        f"{info}/WHEEL": f"Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: {tag}\n",
    }
    files[f"{info}/RECORD"] = "".join(f"{it},,\n" for it in [*files, f"{info}/RECORD"])
    with zipfile.ZipFile(path := folder / f"{name}-{version}-{tag}.whl", "w") as archive:
        for each, text in files.items():
            archive.writestr(each, text)
    return path


def module(folder: Path, name: str, version: str, *needs: str, by: str = "", **more: str) -> Path:
    """Write a wheel with one module, whose `MARK` is its author or else its version."""
    return wheel(folder, name, version, {f"{name}.py": f"MARK = {by or version!r}"}, *needs, **more)


def write(folder: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


class Installation:
    """An environment whose dws needs the packages `web` and `old`."""

    def __init__(self, root: Path) -> None:
        self.root, self.prefix, self.index = root, root / "dws", root / "index"
        self.index.mkdir()
        subprocess.run([sys.executable, "-m", "venv", "--system-site-packages", self.prefix], check=True)
        module(self.index, "web", "1.0")
        module(self.index, "old", "1.0")
        self.python("-m", "pip", "install", wheel(root, "dws_cluster", "0.8.0", STAND_IN, "web", "old"))
        self.site = site_packages(self.prefix)

    def python(self, *arguments: str | Path) -> str:
        command = [self.prefix / "bin/python", "-I", *arguments]
        return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout

    def marks(self, *names: str) -> list[str]:
        return self.python("-c", "\n".join(f"import {it}; print({it}.MARK)" for it in names)).split()

    def add_by_setup_py(self, name: str, suffix: str) -> None:
        """Install a package as Debian 12's pip does from a folder that has only a setup.py."""
        info = f"{name}-1.0-py3.11.egg-info"
        write(self.site, {
            f"{name}{suffix}": "MARK = 'operator'",
            f"{info}/PKG-INFO": f"Metadata-Version: 2.1\nName: {name}\nVersion: 1.0\n",
            f"{info}/SOURCES.txt": f"setup.py\nsrc/{name}{suffix}\n",
            f"{info}/installed-files.txt": f"../{name}{suffix}\nPKG-INFO\nSOURCES.txt\n",
        })  # fmt: skip

    def rebuild(self, source: Path | None = None) -> dict[str, str]:
        """Upgrade, or without a source repair. Return what was left out."""
        (environments := Environments(self.prefix)).settle()
        python = os.path.realpath(sys.executable)
        with new_environment(environments, python, source and Source.parse(str(source)), print) as built:
            environments.switch(built.path)
        return built.left_out

    def upgrade(self, *needs: str) -> dict[str, str]:
        return self.rebuild(wheel(self.root, "dws_cluster", "0.8.1", STAND_IN, *needs))


@pytest.fixture
def it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Installation:
    monkeypatch.setenv("PIP_CONFIG_FILE", os.devnull)
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path / "index"))
    return Installation(tmp_path)


@pytest.mark.slow
def test_upgrade_keeps_what_the_operator_has_added_and_fetches_none_of_it(it: Installation) -> None:
    it.add_by_setup_py("shop", ".py")
    module(private := it.root, "core", "1.0", by="operator")
    module(private, "blog", "1.0", "core", "web<3", by="operator")
    it.python("-m", "pip", "install", "--find-links", private, "blog")
    it.python("-m", "pip", "install", module(private, "setuptools", "999"))
    for name in ("shop", "blog", "core"):
        module(it.index, name, "1.0", by="stranger")
        module(it.index, name, "9.0", by="stranger")
    module(it.index, "web", "2.0")
    module(it.index, "web", "3.0")
    write(it.prefix, {"lib/libshop.so": "", "bin/secrets/token": "", "pip.conf": ""})
    (it.prefix / "bin/secrets").chmod(0o700)

    with pytest.raises(DwsError, match=r"(?s)web<3.*A package that you have added"):
        it.upgrade("web>=3")
    assert it.upgrade("web") == {}

    assert it.marks("shop", "blog", "core", "web", "old") == ["operator"] * 3 + ["2.0", "1.0"]
    assert [found.name for found in it.site.glob("setuptools-*")] == ["setuptools-999.dist-info"]
    assert "include-system-site-packages = true" in (it.prefix / "pyvenv.cfg").read_text()
    assert all((it.prefix / name).exists() for name in ("lib/libshop.so", "bin/secrets/token", "pip.conf"))
    assert (it.prefix / "bin/secrets").stat().st_mode & 0o777 == 0o700


@pytest.mark.slow
def test_repair_fetches_compiled_packages_of_known_origin_and_names_the_others(it: Installation) -> None:
    it.add_by_setup_py("shop", ".py")
    it.add_by_setup_py("native", ".so")
    needs = f"backport; python_version >= '3.{sys.version_info.minor}'"
    for old in (
        module(it.root, "blog", "1.0", needs),
        module(it.index, "images", "1.0", tag=OLD_TAG),
        module(it.index, "dropped", "1.0", tag=OLD_TAG),
        module(it.root, "private", "1.0", by="operator", tag=OLD_TAG),
    ):
        shutil.unpack_archive(old, it.site, "zip")
    module(it.index, "images", "1.1", tag=NEW_TAG)
    module(it.index, "private", "1.0", by="stranger", tag=OLD_TAG)
    module(it.index, "private", "1.0", by="stranger", tag=NEW_TAG)
    module(it.index, "web", "2.0")
    for name in ("shop", "native", "backport"):
        module(it.index, name, "1.0", by="stranger")
    it.site.parent.rename(it.prefix / "lib/python3.10")

    left_out = it.rebuild()

    assert left_out.keys() == {"native", "private", "dropped", "backport"}
    assert "origin is unknown" in left_out["private"] and "No matching distribution" in left_out["dropped"]
    assert it.marks("shop", "images", "web") == ["operator", "1.1", "1.0"]
    after = installed(it.site)
    assert not after.keys() & left_out.keys()
    assert not after["images"].is_requested, "a repair must not turn a dependency into the operator's choice"


@pytest.mark.slow
def test_upgrade_from_a_checkout_ignores_its_build_folder(it: Installation) -> None:
    download = [sys.executable, "-m", "pip", "download", "-q", "--dest", it.index, "setuptools", "wheel"]
    subprocess.run(download, env=USUAL_VARIABLES, check=True)
    write(checkout := it.root / "checkout", STAND_IN | {
        "pyproject.toml": "project = {name = 'dws-cluster', version = '0.8.1'}",
        "dws/limits.py": "MARK = 'new'",
        "build/lib/dws/limits/__init__.py": "MARK = 'deleted'",
    })  # fmt: skip
    before = set(checkout.rglob("*"))
    it.rebuild(checkout)
    assert it.marks("dws.limits") == ["new"]
    assert set(checkout.rglob("*")) == before


def test_build_is_refused_if_the_packages_do_not_fit_again(tmp_path: Path) -> None:
    (info := tmp_path / "dws/lib/python3.11/site-packages/dws_cluster-1.dist-info").mkdir(parents=True)
    (info / "METADATA").write_text("Name: dws-cluster\nVersion: 1\n")
    (info / "RECORD").write_text("sparse,,\n")
    with (info.parent / "sparse").open("wb") as file:
        file.truncate(1 << 43)
    environments = Environments(tmp_path / "dws")
    environments.settle()
    with pytest.raises(DwsError, match="MiB free"), new_environment(environments, "python3", None, print):
        pytest.fail("the environment was built")
    assert list(environments.directory.iterdir()) == [environments.current]
