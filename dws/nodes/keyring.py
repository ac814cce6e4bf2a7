"""A cluster's keys as one of its nodes uses them.

What lives here: which key may use which port and send what, by the nodes' file as it is now. What must not:
how the file is written (keys.py), and what a message takes (dws/roles.py).

The file is read again when it changes. A peer connected as a node stays one; a client's key is looked at with
each message, so that it ends when it should, whatever is connected by it.
"""

import logging
import time
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from dws.errors import ConfigError, NotAllowed
from dws.key_refusals import KeyRefusals, Reason
from dws.messages import Error
from dws.nodes.keys import ClientKey, ClusterKeys, RotatingKey, Secret
from dws.roles import ALLOWED, NODE, ROLES, TAKES
from patterns.zeromq.curve import Secure, listen

_log = logging.getLogger("dws.keys")

#: Kinds of port: for all who have a key, and for nodes alone.
ALL: Final = "all"
NODES: Final = "nodes"

_LOOK_EVERY_S: Final = 1.0
#: A refused peer tries again several times a second.
_TELL_EVERY_S: Final = 60.0
_TOLD_MAX: Final = 100


class Keyring:
    """Raises ConfigError if there are no keys in the file, or if others may read it. now: the time of day."""

    def __init__(self, path: Path, now: Callable[[], datetime] = lambda: datetime.now(UTC)) -> None:
        self._path = path
        self._now = now
        self._mark = _mark(path)
        self._keys = ClusterKeys.load(path)
        self._look_at = 0.0
        self._valid: list[Secret] = []
        self._roles: dict[bytes, str] = {}
        self._expired_roles: dict[bytes, str] = {}
        self._allowed: dict[str, frozenset[type[Any]]] = {}
        self._told: dict[str, float] = {}
        self.refusals = KeyRefusals(time.monotonic)
        self.key = RotatingKey(self._node_key)
        """The key with which this node connects to other nodes."""
        self._judge()
        self.secure = self.key.secure
        """Gives the node's current key to a socket, before the socket connects."""

    # -- towards others --------------------------------------------------------------------------

    def listening(self, port: str) -> Secure:
        """What a socket needs that will be bound to a port of this kind."""
        return lambda socket: listen(socket, self._keys.identity, port)

    def admit(self, port: str, public: bytes, address: str) -> str:
        """For the context's ZapHandler."""
        self.refresh()
        role = self._roles.get(public)
        if role == NODE:
            return NODE
        if role is not None and port == ALL:
            return public.decode()
        if role is not None:
            self._tell(f"refused {address} at a port for nodes: its key is a client's, for {role}")
        else:
            self._tell(f"refused {address}: its key is not known here, or has ended")
            self.refusals.add(self._why_invalid(public), address)
        return ""

    def _why_invalid(self, public: bytes) -> Reason:
        role = self._expired_roles.get(public)
        if role is None:
            return Reason.UNKNOWN
        return Reason.EXPIRED_NODE if role == NODE else Reason.EXPIRED_CLIENT

    def refusal(self, user: str, message: Any) -> Error | None:
        """Why this user may not send this message; None if he may."""
        if type(message) in self._allowed.get(user, ()):
            return None
        role = self._roles.get(user.encode())
        takes = TAKES[type(message)]
        if role is None:
            text = "this key has ended; `dws keys show ROLE` on a host of the cluster prints a new one"
        else:
            text = f"this takes a key for {takes}, and yours is for {role}"
        return Error(NotAllowed.code, text)

    def secrets(self) -> list[Secret]:
        """Those that are valid now, for tokens."""
        self.refresh()
        return self._valid

    # -- towards nodes ---------------------------------------------------------------------------

    def _node_key(self) -> ClientKey:
        """By which this node is known to the others now."""
        self.refresh()
        return self._keys.node(self._now())

    # -- the file --------------------------------------------------------------------------------

    def refresh(self) -> None:
        """To be called now and then; looks at the file and the time once a second."""
        now = time.monotonic()
        if now < self._look_at:
            return
        self._look_at = now + _LOOK_EVERY_S
        mark = _mark(self._path)
        if mark != self._mark:
            self._mark = mark
            self._read()
        self._judge()

    def _read(self) -> None:
        try:
            keys = ClusterKeys.load(self._path)
        except ConfigError as error:
            _log.error("%s; going on with the keys of before", error)
            return
        if keys.identity != self._keys.identity:
            _log.error("%s has the keys of another cluster now; a restart takes them", self._path)
            return
        self._keys = keys
        _log.info("%s has changed: its keys count from now on", self._path)

    def _judge(self) -> None:
        valid = self._keys.valid(self._now())
        if valid != self._valid:
            self._roles = roles = self._keys.roles(self._now())
            allowed = {public.decode(): ALLOWED[role] for public, role in roles.items() if role != NODE}
            self._allowed = {NODE: ALLOWED[NODE]} | allowed
            expired = [secret for secret in self._keys.secrets if secret not in valid]
            self._expired_roles = {secret.pair(role).public: role for secret in expired for role in ROLES}
            self._valid = valid

    def _tell(self, text: str) -> None:
        """In the log, but not each time."""
        now = time.monotonic()
        self._told = {each: until for each, until in self._told.items() if until > now}
        if text not in self._told and len(self._told) < _TOLD_MAX:
            self._told[text] = now + _TELL_EVERY_S
            _log.warning("%s", text)


def keyring_of(path: Path | None) -> Keyring | None:
    """None: a cluster without keys."""
    return Keyring(path) if path is not None else None


def _mark(path: Path) -> tuple[int, ...]:
    """Changes with the file."""
    try:
        found = path.stat()
    except OSError:
        return ()
    return found.st_ino, found.st_mtime_ns, found.st_size, found.st_mode, found.st_uid
