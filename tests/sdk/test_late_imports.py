"""The blocking client imports some modules on first use."""

import re
import subprocess
import sys
from pathlib import Path

import dws

FORK = """
import os, sys, dws.sdk.client
assert "dws.sdk.all_calls" not in sys.modules
os.wait() if os.fork() else print(*sys.modules)
"""


def test_fork_inherits_every_module_that_a_call_would_import() -> None:
    package = Path(dws.__file__).parent
    files = [*package.glob("sdk/*.py"), *package.glob("client/**/*.py")]
    source = "".join(file.read_text("utf-8") for file in files)
    late = set(re.findall(r"^ +from (dws\S+) import", source, re.MULTILINE))
    loaded = subprocess.check_output([sys.executable, "-c", FORK], cwd=package.parent, text=True)
    # The modules of dws.auth are only for calls that manage keys and certificates.
    assert late and all(name.startswith("dws.auth.") for name in late - set(loaded.split()))
