"""Why a node that is silent does not talk to us: it has keys and we have none, or the other way round.

What lives here: the words, as an error for a client, and in the log of a node. What must not: how it is found
out (patterns/zeromq/handshake.py).
"""

import logging
import threading
import time
from collections.abc import Callable
from queue import Empty, SimpleQueue
from typing import Final

from dws.addresses import listed, parts_of
from dws.errors import NotAllowed
from dws.nodes.keys import ClientKey
from patterns.zeromq.handshake import Handshake, look

_log = logging.getLogger("dws.keys")

_AGAIN_S: Final = 5.0
_WITHIN_S: Final = 2.0


def refusal(endpoints: str, key: ClientKey | None, timeout_s: float) -> NotAllowed | None:
    """What keeps this key, or no key, from connecting to a cluster: the first of its balancers that is there
    tells. None: nothing does, nobody is there, or that was not found out in time."""
    found: SimpleQueue[tuple[str, Handshake]] = SimpleQueue()
    until = time.monotonic() + timeout_s
    balancers = listed(endpoints)
    for endpoint in balancers:
        # The system's resolver may block its caller for longer.
        threading.Thread(
            target=lambda endpoint=endpoint: found.put((endpoint, _look(endpoint, key, timeout_s))),
            name="dws-refused",
            daemon=True,
        ).start()
    for _ in balancers:
        try:
            endpoint, how = found.get(timeout=max(0.0, until - time.monotonic()))
        except Empty:
            return None
        if how is not Handshake.SILENT:
            text = _text(how, endpoint, key)
            return NotAllowed(text) if text else None
    return None


def _look(endpoint: str, key: ClientKey | None, timeout_s: float) -> Handshake:
    server, secure = (key.server, key.secure) if key else (b"", None)
    return look(*parts_of(endpoint), server, secure, timeout_s)


def _text(found: Handshake, endpoint: str, key: ClientKey | None) -> str:
    """Empty if it is no refusal."""
    role = key.role if key else ""
    where = f"the cluster at {endpoint}"
    ask = "`dws keys show ROLE` on one of its hosts prints one"
    return {
        Handshake.WANTS_KEY: f"{where} has keys, and no key was given; {ask}",
        Handshake.HAS_NO_KEYS: f"{where} has no keys, and a {role} key was given: leave it out",
        Handshake.OTHER_SERVER: f"this {role} key is of another cluster than {endpoint}; {ask}",
        Handshake.UNKNOWN_KEY: f"{where} does not take this {role} key: it has ended, or is damaged; {ask}",
    }.get(found, "")


class RefusalLog:
    """For a node, whose loop must not wait: the log says once why another one refuses it.

    key: by which it connects now. Its own thread looks, one at a time.
    """

    def __init__(self, key: Callable[[], ClientKey] | None) -> None:
        self._key = key
        self._look_at = 0.0
        self._told = ""
        self._given_up = self._had_no_keys = False

    def silent(self, endpoint: str) -> None:
        """A node there has not answered."""
        now = time.monotonic()
        if now >= self._look_at:
            self._look_at = now + _AGAIN_S
            threading.Thread(target=self._tell, args=[endpoint], name="dws-refused", daemon=True).start()

    def given_up(self) -> bool:
        """Whether libzmq has: a socket with keys tries a peer without any only once. To be asked once, by who
        then makes it anew."""
        given_up, self._given_up = self._given_up, False
        return given_up

    def _tell(self, endpoint: str) -> None:
        key = self._key() if self._key else None
        found = _look(endpoint, key, _WITHIN_S)
        if found is Handshake.SILENT:
            return
        text = _text(found, endpoint, key)
        if text and text != self._told:
            _log.error("refused: %s", text)
        self._told = text
        had_no_keys = found is Handshake.HAS_NO_KEYS
        # It may have got some since the socket was made anew.
        self._given_up = had_no_keys or self._had_no_keys
        self._had_no_keys = had_no_keys
