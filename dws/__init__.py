"""dws: a replicated web-page cluster made of ZeroMQ message patterns.

    import dws
    with dws.connect("tcp://127.0.0.1:5600") as client:
        client.put({"/hello.html": b"<h1>Hello</h1>"})
        print(client.get("/hello.html"))

Exports are lazy, so that importing a pure machine loads no sockets.
"""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec

# As in typing, which takes longer to load than all else here. Type checkers know it by its name.
TYPE_CHECKING = False

if TYPE_CHECKING:
    from types import ModuleType
    from typing import Any

    from dws.messages import Span as Span
    from dws.nodes.async_client import AsyncClient as AsyncClient
    from dws.nodes.async_client import connect_async as connect_async
    from dws.nodes.client import Client as Client
    from dws.nodes.client import connect as connect

__version__ = "0.2.0"

_EXPORTS = {
    "AsyncClient": "dws.nodes.async_client",
    "Client": "dws.nodes.client",
    "Span": "dws.messages",
    "connect": "dws.nodes.client",
    "connect_async": "dws.nodes.async_client",
}


def __getattr__(name: str) -> "Any":
    if name in _EXPORTS:
        return getattr(import_module(_EXPORTS[name]), name)
    errors = import_module("dws.errors")
    kind = getattr(errors, name, None)
    if isinstance(kind, type) and issubclass(kind, errors.DwsError):
        return kind
    raise AttributeError(f"module 'dws' has no attribute {name!r}")


class _MovedModules:
    """Finds and loads the modules of moved.py. Python asks it last, for what is nowhere else."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        if not name.startswith("dws."):
            return None
        from dws.moved import MOVED

        # It is a Loader in all but its base: importlib.abc takes longer to load than all else here.
        loader: Any = self
        return ModuleSpec(name, loader, loader_state=MOVED[name]) if name in MOVED else None

    def create_module(self, spec: ModuleSpec) -> None:
        """An ordinary one."""

    def exec_module(self, module: "ModuleType") -> None:
        assert module.__spec__
        for home in module.__spec__.loader_state:
            for name, value in vars(import_module(home)).items():
                if not name.startswith("_"):
                    vars(module).setdefault(name, value)


sys.meta_path.append(_MovedModules())
