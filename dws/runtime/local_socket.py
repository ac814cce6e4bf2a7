"""A web server's Unix socket, on which the gateways and admin clients of its host skip encryption.

The socket is in a directory that only its owner can open. Its name is random and new at every start, and a
sender learns that name from the server itself, so it cannot reach another server by mistake.
"""

import errno
import os
import stat
from contextlib import closing
from pathlib import Path
from typing import Final

import zmq

from dws.protocol.messages import LocalSocketIs

_DIRECTORY: Final = "socket"
_SPARE_DESCRIPTORS: Final = 32


class PrivateDirectory:
    """An open directory. The constructor raises OSError unless only this process's user can access it."""

    def __init__(self, path: Path) -> None:
        self._descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        status = os.fstat(self._descriptor)
        if status.st_uid != os.geteuid() or status.st_mode & (stat.S_IRWXG | stat.S_IRWXO):
            self.close()
            raise PermissionError(errno.EACCES, "another user can access the directory", str(path))

    def endpoint(self, name: str) -> str:
        """Return the endpoint of a socket in the directory. It is valid until the directory is closed."""
        # The real path may exceed the 107 bytes of a socket address, or lead to another directory by now.
        return f"ipc:///proc/self/fd/{self._descriptor}/{name}"

    def close(self) -> None:
        os.close(self._descriptor)


def network_id() -> str:
    """Return an id that only the processes of this host and network namespace share. Raises OSError."""
    boot = Path("/proc/sys/kernel/random/boot_id").read_text("ascii").strip()
    return f"{boot}/{os.stat('/proc/self/ns/net').st_ino}"


def bind_local(socket: "zmq.Socket[bytes]", data: Path) -> LocalSocketIs:
    """Bind a Unix socket in a data directory that this process has locked. Raises OSError or ZMQError."""
    path = data.resolve() / _DIRECTORY / os.urandom(16).hex()
    offer = LocalSocketIs(network_id(), bytes(path))
    path.parent.mkdir(stat.S_IRWXU, exist_ok=True)
    path.parent.chmod(stat.S_IRWXU)  # a copy of the data directory may have lost the mode
    with closing(PrivateDirectory(path.parent)) as directory:
        remove_sockets(data)
        socket.bind(directory.endpoint(path.name))
    return offer


def can_accept() -> bool:
    """Return True if descriptors are to spare. Without one, libzmq would abort at the next connection."""
    try:
        return len(os.listdir("/proc/self/fd")) + _SPARE_DESCRIPTORS < os.sysconf("SC_OPEN_MAX")
    except OSError:  # the listing needs a descriptor too
        return False


def remove_sockets(data: Path) -> None:
    """Remove the sockets of a data directory, including those of killed processes. Raises OSError."""
    for path in (data / _DIRECTORY).iterdir():
        if path.is_socket():
            path.unlink()
