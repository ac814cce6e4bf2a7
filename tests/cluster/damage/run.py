"""Runs drill.py. `python -m` would not find it, because a test dependency installs a package named tests."""

import sys
from pathlib import Path
from types import ModuleType

if __name__ == "__main__":
    sys.modules["tests"] = package = ModuleType("tests")
    package.__path__ = [str(Path(__file__).resolve().parents[2])]
    from tests.cluster.damage.drill import main

    sys.exit(main())
