"""The package `dws` exports the documented names, and the documented programs run."""

import ast
import re
import subprocess
import sys
from pathlib import Path
from pkgutil import resolve_name

import pytest

import dws
from tests.releases.history import ROOT


@pytest.mark.parametrize(
    "program",
    [
        "import dws; dws.errors.NotFound",
        "import sys, dws; dir(dws), dws.NotFound; assert not {'zmq', 'msgspec'} & {*sys.modules}",
        "import sys; sys.modules.update(cryptography=None, fsspec=None); from dws import *; Bucket, NotFound",
    ],
)
def test_import_works_at_the_start_of_a_program(program: str) -> None:
    subprocess.run([sys.executable, "-c", program], cwd=ROOT, check=True)


def test_exports_are_the_same_at_run_time_for_type_checkers_and_in_the_docs() -> None:
    typed = {
        alias.name: resolve_name(f"{node.module}:{alias.name}")
        for node in ast.walk(ast.parse(Path(dws.__file__).read_text("utf-8")))
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
        if alias.asname
    }
    assert typed == {name: getattr(dws, name) for name in dws.__all__ if not hasattr(dws.errors, name)}
    documented = re.findall(r"`dws\.(\w+)`", (ROOT / "docs/reference/public-api.md").read_text("utf-8"))
    assert set(typed) <= set(documented)
    assert set(dws.__all__) <= set(dir(dws))


@pytest.mark.parametrize("module", ["dws", "loadgen", "loadgen.echo"])
def test_documented_program_still_runs_as_a_module(module: str) -> None:
    command = [sys.executable, "-m", module, "--help"]
    assert subprocess.run(command, cwd=ROOT, capture_output=True, check=False).returncode == 0
