"""systemd's file descriptor store, which keeps descriptors open while a service restarts.

See sd_notify(3) and sd_listen_fds(3). systemd closes the descriptors when the service is stopped.
"""

import array
import os
import socket
from collections.abc import Sequence
from typing import Final

_FIRST_DESCRIPTOR: Final = 3
_SEND_TIMEOUT_S: Final = 5.0


class DescriptorStore:
    """The store of this process's service. Creating it hides systemd's variables from child processes."""

    def __init__(self) -> None:
        address = os.environ.pop("NOTIFY_SOCKET", "")
        self._address = f"\0{address[1:]}" if address.startswith("@") else address
        pid, count, names = (os.environ.pop(f"LISTEN_{it}", "") for it in ("PID", "FDS", "FDNAMES"))
        self.inherited: dict[str, int] = {}
        """The descriptors that an earlier run of the service has stored, by name."""
        if pid == str(os.getpid()) and names:
            descriptors = range(_FIRST_DESCRIPTOR, _FIRST_DESCRIPTOR + int(count))
            self.inherited = dict(zip(names.split(":"), descriptors, strict=True))
            for descriptor in descriptors:
                os.set_inheritable(descriptor, False)

    @property
    def is_available(self) -> bool:
        return bool(self._address)

    def add(self, name: str, descriptor: int) -> None:
        """Store a descriptor. The name must be printable ASCII without a colon."""
        # systemd would otherwise drop a socket whose peer is closed.
        self._notify(f"FDSTORE=1\nFDPOLL=0\nFDNAME={name}", [descriptor])

    def remove(self, name: str) -> None:
        self._notify(f"FDSTOREREMOVE=1\nFDNAME={name}")

    def _notify(self, message: str, descriptors: Sequence[int] = ()) -> None:
        rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", descriptors))]
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            sender.settimeout(_SEND_TIMEOUT_S)
            sender.sendmsg([message.encode()], rights if descriptors else [], 0, self._address)
