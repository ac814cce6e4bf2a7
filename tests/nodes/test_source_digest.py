"""A recording notices that a machine is another one: its digest is over all that the machines load."""

import subprocess
import sys
from pathlib import Path

from dws.nodes.source_digest import sources

ROOT = Path(__file__).resolve().parents[2]
#: Loads the machines of the two nodes, and prints the files of all modules of ours that came with them.
LOAD = """
import sys
import dws.balancer.balancer, dws.webserver
for name, module in sorted(sys.modules.items()):
    if name.partition(".")[0] in ("dws", "patterns"):
        print(module.__file__)
"""


def test_source_digest_covers_the_modules_that_the_state_machines_import() -> None:
    done = subprocess.run([sys.executable, "-c", LOAD], cwd=ROOT, capture_output=True, text=True, check=True)
    loaded = {Path(line) for line in done.stdout.splitlines()}
    assert ROOT / "dws/balancer/requests/batches.py" in loaded
    assert ROOT / "dws/webserver/staging.py" in loaded
    assert loaded - set(sources()) == {ROOT / "dws/stores/__init__.py"}, "it says nothing but where to start"
