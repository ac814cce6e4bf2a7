"""The path of a package leads to its tests: tests/web/s3 tests dws/web/s3."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
TESTS = ROOT / "tests"
#: The folders that mirror no package, with what they test.
CROSS_CUTTING = {
    "cluster": "whole clusters of real processes",
    "container": "the container image",
    "guards": "who can read what, across all packages",
    "pairs": "combinations of features",
    "portable": "clients on macOS and Windows",
    "releases": "installations and earlier releases",
    "support": "the code that tests share",
    "systemd": "the units in deploy/ and the operators' guides",
}


def has_source(folder: Path) -> bool:
    """Return True if a folder, relative to tests/, has the path of a package or of a module."""
    source = ROOT / folder if folder.parts[0] in ("loadgen", "patterns") else ROOT / "dws" / folder
    return (source / "__init__.py").exists() or source.with_suffix(".py").exists()


def test_folders_of_tests_mirror_the_source() -> None:
    folders = {it.parent.relative_to(TESTS) for it in TESTS.glob("*/**/test_*.py")}
    rest = {it.parts[0] if it.parts[0] in CROSS_CUTTING else str(it) for it in folders if not has_source(it)}
    assert rest == set(CROSS_CUTTING), "give each folder the path of the package that it tests"


def test_shared_modules_are_in_the_support_folder() -> None:
    assert [it.name for it in TESTS.glob("*.py") if not it.match("test_*")] == ["conftest.py"]
