"""dws: a replicated web-page cluster made of ZeroMQ message patterns.

    import dws
    with dws.connect("tcp://127.0.0.1:5600") as client:
        client.put({"/hello.html": b"<h1>Hello</h1>"})
        print(client.get("/hello.html"))

Exports are lazy, so that importing a pure machine loads no sockets.
"""

from importlib import import_module

# As in typing, which takes longer to load than all else here. Type checkers know it by its name.
TYPE_CHECKING = False

if TYPE_CHECKING:
    from typing import Any

    from dws.nodes.async_client import AsyncClient as AsyncClient
    from dws.nodes.async_client import connect_async as connect_async
    from dws.nodes.client import Client as Client
    from dws.nodes.client import connect as connect

__version__ = "0.1.0"

_EXPORTS = {
    "AsyncClient": "dws.nodes.async_client",
    "Client": "dws.nodes.client",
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
