"""The cluster's key, for every process of the load generator.

What lives here: where they have it from, which is the environment: those that they start have it, too, and it
is in no argument list, pipe or report. What must not: what is asked of the cluster.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import dws
from dws.auth.keys import ClientKey, ClusterKeys, admin_key
from dws.sdk.transport.thread_runner import Key
from loadgen.text_files import check_local

_VARIABLE: Final = "DWS_KEY"
_FILE_VARIABLE: Final = "DWS_KEYS"


def own_key() -> ClientKey | None:
    """None: the cluster has no keys. Raises ConfigError if what is there is none."""
    line = os.environ.get(_VARIABLE)
    return ClientKey.parse(line) if line else None


def key_source() -> Key:
    """The same for a Runner."""
    key = own_key()
    return None if key is None else lambda: key


def connect(balancer: str, **options: Any) -> dws.Client:
    """dws.connect, with this process's key."""
    return dws.connect(balancer, key=own_key(), **options)


def connect_async(balancer: str, **options: Any) -> "dws.AsyncClient":
    """dws.connect_async, with this process's key."""
    return dws.connect_async(balancer, key=own_key(), **options)


def take_key(key: Path | None, keys: Path | None) -> None:
    """Into the environment, if it is not there: from a file with a client's key, or the nodes' file."""
    if key is not None:
        _set(ClientKey.load(key))
        return
    if keys is None and not os.environ.get(_VARIABLE) and (named := os.environ.get(_FILE_VARIABLE)):
        check_local(named)
        keys = Path(named)
    if keys is not None:
        _set(admin_key(keys))


@contextmanager
def own_cluster(keys: Path | None) -> Iterator[None]:
    """While it is entered, all is asked of a cluster of our own: the nodes' file, made if it is not there, or
    None for one without keys, whatever the user's own has."""
    before = os.environ.pop(_VARIABLE, None)
    try:
        if keys is not None:
            keys.parent.mkdir(parents=True, exist_ok=True)
            ClusterKeys.load_or_make(keys)
            take_key(None, keys)
        yield
    finally:
        os.environ.pop(_VARIABLE, None)
        if before is not None:
            os.environ[_VARIABLE] = before


def _set(key: ClientKey) -> None:
    os.environ[_VARIABLE] = key.line()
