"""Runs drill.py, or passing.py if the first argument is `passing`.

`python -m` would not find them, because a test dependency installs a package named tests.
"""

import signal
import sys
from pathlib import Path
from types import ModuleType

if __name__ == "__main__":
    sys.modules["tests"] = package = ModuleType("tests")
    package.__path__ = [str(Path(__file__).resolve().parents[2])]
    from tests.cluster.damage import drill, passing

    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the hosts are stopped too
    sys.exit(passing.main(sys.argv[2:]) if sys.argv[1:2] == ["passing"] else drill.main(sys.argv[1:]))
