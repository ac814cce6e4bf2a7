"""constraints.txt pins every dependency, and contains nothing but pins."""

import re
import tomllib
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).resolve().parents[2]


def test_every_tested_dependency_is_pinned_to_an_allowed_version():
    _, *lines = (ROOT / "constraints.txt").read_text().splitlines()
    assert [line for line in lines if not re.fullmatch(r"[\w.-]+==[\w.]+", line)] == []
    pins = {canonicalize_name(name): version for name, version in (line.split("==") for line in lines)}
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = [
        it for name, listed in project["optional-dependencies"].items() if name != "bench" for it in listed
    ]
    for wanted in map(Requirement, project["dependencies"] + extras):
        if wanted.name != project["name"] and (not wanted.marker or wanted.marker.evaluate()):
            assert pins.get(canonicalize_name(wanted.name), "0") in wanted.specifier, "run `make constraints`"
