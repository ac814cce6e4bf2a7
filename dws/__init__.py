"""dws: a replicated web and file cluster built from ZeroMQ message patterns.

    import dws
    with dws.connect("tcp://127.0.0.1:5600") as client:
        client.put({"/hello.html": b"<h1>Hello</h1>"})
        print(client.get("/hello.html"))

Exports are loaded lazily, so that importing a state machine does not load ZeroMQ.
"""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec

# Importing typing would dominate the import time. Type checkers recognize this constant by its name.
TYPE_CHECKING = False

if TYPE_CHECKING:
    from types import CodeType, ModuleType
    from typing import Any

    from dws.deploy.site import Site as Site
    from dws.protocol.messages import ObjectLock as ObjectLock
    from dws.protocol.messages import Span as Span
    from dws.sdk.async_client import AsyncClient as AsyncClient
    from dws.sdk.async_client import connect_async as connect_async
    from dws.sdk.client import Client as Client
    from dws.sdk.client import connect as connect

__version__ = "0.3.0"

_EXPORTS = {
    "AsyncClient": "dws.sdk.async_client",
    "Client": "dws.sdk.client",
    "ObjectLock": "dws.protocol.messages",
    "Site": "dws.deploy.site",
    "Span": "dws.protocol.messages",
    "connect": "dws.sdk.client",
    "connect_async": "dws.sdk.async_client",
}


def __getattr__(name: str) -> "Any":
    if name in _EXPORTS:
        return getattr(import_module(_EXPORTS[name]), name)
    errors = import_module("dws.errors")
    kind = getattr(errors, name, None)
    if isinstance(kind, type) and issubclass(kind, errors.DwsError):
        return kind
    if f"dws.{name}" in import_module("dws.moved").MOVED:
        return import_module(f"dws.{name}")
    raise AttributeError(f"module 'dws' has no attribute {name!r}")


class _MovedModules:
    """An import hook that keeps the old paths of renamed modules working. Python tries it last."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        if not name.startswith(("dws.", "loadgen.")):
            return None
        from dws.moved import MOVED

        # This class does not inherit from Loader, because importlib.abc is slow to import.
        loader: Any = self
        if name not in MOVED:
            return None
        is_package = any(other.startswith(f"{name}.") for other in MOVED)
        return ModuleSpec(name, loader, loader_state=MOVED[name].split(), is_package=is_package)

    def create_module(self, spec: ModuleSpec) -> None:
        """Return None, so that Python creates the module object in the default way."""

    def exec_module(self, module: "ModuleType") -> None:
        from dws.moved import OLD_NAMES

        assert module.__spec__
        for home in module.__spec__.loader_state:
            for name, value in vars(import_module(home)).items():
                if not name.startswith("_"):
                    vars(module).setdefault(name, value)
                    vars(module).setdefault(OLD_NAMES.get(name, name), value)

    def get_code(self, name: str) -> "CodeType":
        """Return code that runs the renamed module, so that `python -m` still works with its old name."""
        from dws.moved import MOVED

        source = f"import runpy; runpy.run_module({MOVED[name].split()[0]!r}, run_name='__main__')"
        return compile(source, name, "exec")


sys.meta_path.append(_MovedModules())
