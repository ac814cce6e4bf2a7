"""Scenarios of one's own, from a file or a module: found in every client process by what `--scenario` names.

What lives here: finding and importing them. What must not: what a scenario is (scenarios, router_scenario).
"""

import os
import sys
from collections.abc import Callable
from importlib import import_module
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType

from loadgen.scenarios import Scenario


def find(named: str) -> Callable[..., Scenario]:
    """What makes the scenario that `my.py`, `my.py:Name` or `package.module:Name` names. ImportError if it is
    not there, and whatever the file itself raises."""
    if named.endswith(".py"):
        return _only(_from_file(Path(named)), named)
    module, _, name = named.rpartition(":")
    if module.endswith(".py"):
        found = _from_file(Path(module))
    else:
        # Last: nothing that lies there may shadow a module that others import.
        sys.path.append(os.getcwd())
        found = import_module(module)
    try:
        made: Callable[..., Scenario] = getattr(found, name)
    except AttributeError:
        raise ImportError(f"there is no {name} in {module}") from None
    return made


def _only(module: ModuleType, path: str) -> Callable[..., Scenario]:
    found = [
        one
        for one in vars(module).values()
        if isinstance(one, type) and issubclass(one, Scenario) and one.__module__ == module.__name__
    ]
    if len(found) != 1:
        names = ", ".join(one.__name__ for one in found) or "none"
        raise ImportError(f"{path} is to have one class of Scenario and has {names}; {path}:NAME says which")
    return found[0]


def _from_file(path: Path) -> ModuleType:
    # Not its stem alone: a file may be called random.py.
    name = f"scenario_{path.stem}"
    spec = spec_from_file_location(name, path)
    if spec is None or spec.loader is None:
        raise ImportError(f"{path} is no Python module")
    sys.path.append(str(path.resolve().parent))  # for what lies beside it; last, as above
    module = sys.modules[name] = module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
