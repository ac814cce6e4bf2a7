"""Which packages go into the next environment, and what pip is asked to install."""

import json
from pathlib import Path

import pytest

from dws.installation.packages import installed, pip_arguments, site_packages, to_keep

PURE, COMPILED = "py3-none-any", "cp311-cp311-manylinux_2_17_x86_64"
GIT = {"url": "https://example.org/shop.git", "vcs_info": {"vcs": "git", "commit_id": "abc"}}


def add(site: Path, name: str, tag: str, *requirements: str, files: dict[str, str] | None = None) -> None:
    (folder := site / f"{name}-1.0.dist-info").mkdir(parents=True)
    lines = [f"Name: {name}", "Version: 1.0", *(f"Requires-Dist: {it}" for it in requirements)]
    for file, text in {"METADATA": "\n".join(lines), "WHEEL": f"Tag: {tag}\n", **(files or {})}.items():
        (folder / file).write_text(text)


@pytest.fixture
def site(tmp_path: Path) -> Path:
    site = tmp_path / "lib/python3.11/site-packages"
    add(
        site,
        "dws_cluster",
        PURE,
        "PyZMQ>=26",
        "pyjwt",
        "tzdata; os_name == 'nt'",
        'fsspec; extra == "fsspec"',
    )
    add(site, "pyzmq", COMPILED, "cffi")
    add(site, "cffi", COMPILED)
    add(site, "PyJWT", PURE, files={"REQUESTED": ""})
    add(site, "fsspec", PURE)
    add(site, "psycopg2", "cp311-cp311-linux_x86_64")
    add(site, "shop", PURE, "psycopg2", files={"direct_url.json": json.dumps(GIT)})
    add(site, "pip", PURE, files={"REQUESTED": ""})
    (site / "interrupted-1.0.dist-info").mkdir()
    return site


def test_upgrade_keeps_extras_and_added_packages_but_not_the_dependencies_of_dws(site: Path) -> None:
    assert [it.name for it in to_keep(installed(site), keeps_dws=False)] == [
        "fsspec",
        "psycopg2",
        "pyjwt",
        "shop",
    ]


def test_repair_asks_the_index_only_for_packages_that_came_from_one(site: Path) -> None:
    kept = to_keep(installed(site), keeps_dws=True)
    assert pip_arguments(kept, [it for it in kept if it.fits_any_python], "==") == [
        "cffi==1.0", "--only-binary=cffi", "PyZMQ>=26", "pyjwt", "tzdata; os_name == 'nt'", "fsspec==1.0",
        "psycopg2==1.0", "pyjwt==1.0", "pyzmq==1.0", "--only-binary=pyzmq", "psycopg2",
    ]  # fmt: skip


def test_package_from_a_url_is_built_again_from_the_same_commit(site: Path) -> None:
    assert pip_arguments([installed(site)["shop"]], [], ">=") == [
        "git+https://example.org/shop.git@abc"
    ]


def test_newest_python_that_has_dws_counts(site: Path, tmp_path: Path) -> None:
    add(tmp_path / "lib/python3.9/site-packages", "dws_cluster", PURE)
    add(tmp_path / "lib/python3.13/site-packages", "pip", PURE)
    assert site_packages(tmp_path) == site
