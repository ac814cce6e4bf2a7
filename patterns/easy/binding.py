"""Exclusive binding. By itself, ZeroMQ deletes whatever is at an ipc:// path, even a live server's socket."""

import errno
import os
import socket
import sys
from pathlib import Path

import zmq

from patterns.easy.inheritance import PARENT_ONLY
from patterns.zeromq.endpoints import bind
from patterns.zeromq.portable import try_lock_path


def bind_exclusively(listener: "zmq.Socket[bytes]", endpoint: str) -> None:
    """Bind a socket, or raise OSError. The socket file of a server that has ended is replaced."""
    try:
        # A wildcard gets a new path, and the kernel itself keeps an abstract name (@) exclusive.
        if endpoint.startswith("ipc://") and not endpoint.startswith(("ipc://*", "ipc://@")):
            _bind_path(listener, endpoint)
        else:
            bind(listener, endpoint)
    except (OSError, zmq.ZMQError) as error:
        raise OSError(error.errno, f"cannot listen at {endpoint}: {error.strerror or error}") from None


def _bind_path(listener: "zmq.Socket[bytes]", endpoint: str) -> None:
    path = Path(endpoint.removeprefix("ipc://"))
    if path.exists() and not path.is_socket():
        raise OSError(errno.EEXIST, "the path exists and is not a socket")
    in_use = OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
    # Without the lock, two servers that start together could both find the path free.
    lock_path = path.with_name(f".{path.name}.binding")
    with lock_path.open("ab") as lock, PARENT_ONLY.file(lock.fileno()):
        if not try_lock_path(lock.fileno(), lock_path):
            raise in_use
        try:
            if _has_listener(path):
                raise in_use
            bind(listener, endpoint)
        finally:
            lock_path.unlink()


def _has_listener(path: Path) -> bool:
    if sys.platform == "win32":
        raise OSError(errno.EPROTONOSUPPORT, "Windows has no ipc:// endpoints")
    with socket.socket(socket.AF_UNIX) as probe:
        probe.setblocking(False)
        return probe.connect_ex(str(path)) not in (errno.ENOENT, errno.ECONNREFUSED)
