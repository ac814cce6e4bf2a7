"""What is said to be installed for HTTP can be: no index has dws itself."""

import importlib.metadata
import re
import tomllib
from pathlib import Path

import pytest

from dws.runtime.optional_dependencies import how_to_install

ROOT = Path(__file__).resolve().parents[2]


def test_the_packages_of_the_extra_are_named() -> None:
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["optional-dependencies"]
    command = how_to_install().partition(" -m pip install ")[2]
    assert "dws" not in command
    for requirement in extras["http"]:
        name = re.match(r"[\w-]+", requirement)
        assert name and name[0] in command


def test_in_a_bare_checkout(monkeypatch: pytest.MonkeyPatch) -> None:
    def requires(name: str) -> list[str]:
        raise importlib.metadata.PackageNotFoundError(name)

    monkeypatch.setattr(importlib.metadata, "requires", requires)
    assert how_to_install().endswith(" -m pip install '.[http]'")
