"""Diagnosis of nodes that do not reply because authentication fails, such as when only one side has keys."""

import logging
import threading
import time
from collections.abc import Callable
from concurrent.futures import as_completed
from contextlib import suppress
from functools import partial
from typing import Final

from dws.auth.keys import ClientKey
from dws.errors import NotAllowed
from dws.protocol.addresses import host_port, split_list
from dws.runtime.background import in_background
from patterns.zeromq.handshake import Handshake, look

_log = logging.getLogger("dws.keys")

_PROBE_INTERVAL_S: Final = 5.0
_PROBE_TIMEOUT_S: Final = 2.0


def refusal(endpoints: str, key: ClientKey | None, timeout_s: float) -> NotAllowed | None:
    """Probe the balancers, and return the error that explains why `key` (or having no key) is rejected. The
    first balancer that responds decides. Return None if it accepts the key, or if none responds in time."""
    # Use threads, because the system resolver can block for longer than the timeout.
    probes = {
        in_background(partial(_probe, it, key, timeout_s), "dws-refused"): it for it in split_list(endpoints)
    }
    with suppress(TimeoutError):
        for probe in as_completed(probes, timeout_s):
            if (how := probe.result()) is not Handshake.SILENT:
                return NotAllowed(text) if (text := _text(how, probes[probe], key)) else None
    return None


def _probe(endpoint: str, key: ClientKey | None, timeout_s: float) -> Handshake:
    server, secure = (key.server, key.secure) if key else (b"", None)
    return look(*host_port(endpoint), server, secure, timeout_s)


def _text(found: Handshake, endpoint: str, key: ClientKey | None) -> str:
    """Return the error message for a failed authentication handshake, or "" if it was not rejected."""
    role = key.role if key else ""
    where = f"the cluster at {endpoint}"
    hint = "to get a key, run `dws keys show ROLE` on a cluster host"
    return {
        Handshake.WANTS_KEY: (
            f"{where} requires a key, but no key was given; {hint}, or name its key file with --keys."
            " On a host, that is the file `keys` in its data directory"
        ),
        Handshake.HAS_NO_KEYS: f"{where} has no keys, but a {role} key was given; connect without it",
        Handshake.OTHER_SERVER: f"this {role} key is of another cluster, not the one at {endpoint}; {hint}",
        Handshake.UNKNOWN_KEY: f"{where} rejected this {role} key: it is expired or invalid; {hint}",
    }.get(found, "")


class KeyMismatchLog:
    """A logger that reports, once, why another node rejects this node's key. It probes in one background
    thread, so the event loop never blocks. `key` returns the current key."""

    def __init__(self, key: Callable[[], ClientKey] | None) -> None:
        self._key = key
        self._next_probe_at = 0.0
        self._last_logged = ""
        self._given_up = self._had_no_keys = False

    def silent(self, endpoint: str) -> None:
        """Test in the background, at most every few seconds, whether a silent peer rejects the key."""
        now = time.monotonic()
        if now >= self._next_probe_at:
            self._next_probe_at = now + _PROBE_INTERVAL_S
            threading.Thread(target=self._diagnose, args=[endpoint], name="dws-refused", daemon=True).start()

    def given_up(self) -> bool:
        """Return True if the caller must recreate its socket because the other node had encryption off, after
        which libzmq never reconnects an encrypted socket. Calling this resets the flag."""
        given_up, self._given_up = self._given_up, False
        return given_up

    def _diagnose(self, endpoint: str) -> None:
        key = self._key() if self._key else None
        found = _probe(endpoint, key, _PROBE_TIMEOUT_S)
        if found is Handshake.SILENT:
            return
        text = _text(found, endpoint, key)
        if text and text != self._last_logged:
            _log.error("refused: %s", text)
        self._last_logged = text
        had_no_keys = found is Handshake.HAS_NO_KEYS
        # The peer may have been given keys since the socket was last recreated.
        self._given_up = had_no_keys or self._had_no_keys
        self._had_no_keys = had_no_keys
