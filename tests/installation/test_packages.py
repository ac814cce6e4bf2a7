"""What the files of installed packages say about them."""

import json
from pathlib import Path

import pytest

from dws.installation.packages import installed, limits_of_added, needed_by, site_packages

PURE, COMPILED = "py3-none-any", "cp311-cp311-manylinux_2_17_x86_64"
REQUESTED = {"REQUESTED": ""}
URL = "https://example.org/shop"


def add(site: Path, name: str, tag: str, *requirements: str, files: dict[str, str] | None = None) -> None:
    (folder := site / f"{name}-1.0.dist-info").mkdir(parents=True)
    lines = [f"Name: {name}", "Version: 1.0", *(f"Requires-Dist: {it}" for it in requirements)]
    for file, text in {"METADATA": "\n".join(lines), "WHEEL": f"Tag: {tag}\n", **(files or {})}.items():
        (folder / file).write_text(text)


@pytest.fixture
def site(tmp_path: Path) -> Path:
    site = tmp_path / "lib/python3.11/site-packages"
    add(site, "dws_cluster", PURE, "PyZMQ>=26", "tzdata; os_name == 'nt'", 'fsspec; extra == "fsspec"')
    add(site, "pyzmq", COMPILED, "cffi<3", files=REQUESTED)
    add(site, "cffi", COMPILED)
    add(site, "fsspec", PURE)
    (site / "interrupted-1.0.dist-info").mkdir()
    return site


def test_dependencies_are_followed_without_extras(site: Path) -> None:
    assert needed_by(["dws-cluster"], installed(site)) == {"dws-cluster", "pyzmq", "cffi"}


def test_only_packages_that_the_operator_needs_limit_the_versions_of_others(site: Path) -> None:
    add(site, "shop", PURE, "flask[async]>=3", f"core @ {URL}", files=REQUESTED)
    add(site, "flask", PURE, "click<9")
    add(site, "leftover", PURE, "click<8")
    assert limits_of_added(installed(site)) == ["click<9", "flask>=3"]


@pytest.mark.parametrize(
    ("tag", "fits"),
    [
        (PURE, True),
        ("py3-none-manylinux_2_17_x86_64", True),
        ("cp39-abi3-manylinux_2_17_x86_64", True),
        ("cp314-abi3-manylinux_2_17_x86_64", False),
        (COMPILED, False),
    ],
)
def test_tag_says_whether_a_package_fits_another_python(site: Path, tag: str, fits: bool) -> None:
    add(site, "shop", tag)
    assert installed(site)["shop"].fits(13) is fits


@pytest.mark.parametrize(
    ("origin", "pinned_url"),
    [
        ({"vcs_info": {"vcs": "git", "commit_id": "abc"}}, f"git+{URL}@abc"),
        ({"archive_info": {"hash": "sha256=12"}, "subdirectory": "a"}, f"{URL}#sha256=12&subdirectory=a"),
        ({"archive_info": {}}, ""),
        ({"dir_info": {}}, ""),
    ],
)
def test_url_counts_only_with_a_commit_or_a_hash(site: Path, origin: dict, pinned_url: str) -> None:
    add(site, "shop", COMPILED, files={"direct_url.json": json.dumps({"url": URL, **origin})})
    shop = installed(site)["shop"]
    assert (shop.pinned_url, shop.is_named_wheel) == (pinned_url, False)


def test_newest_python_that_has_dws_counts(site: Path, tmp_path: Path) -> None:
    add(tmp_path / "lib/python3.9/site-packages", "dws_cluster", PURE)
    add(tmp_path / "lib/python3.13/site-packages", "pip", PURE)
    assert site_packages(tmp_path) == site
