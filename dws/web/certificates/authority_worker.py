"""The child process of authority_process.py. It serves each session with the authority in a thread."""

import logging
import socket
import sys
import threading
from contextlib import ExitStack, closing
from typing import Final

import msgspec

from dws.web.certificates.authority import Authority, new_private_key
from dws.web.certificates.authority_process import FetchHint, NewKey, OrderStep, Reply, Request
from dws.web.certificates.issuance import OrderFailed
from dws.web.certificates.settings import HttpsSettings

_log = logging.getLogger("dws.https")

_REQUESTS: Final = msgspec.json.Decoder(Request)


def serve_sessions(settings: HttpsSettings) -> None:
    """Serve the sockets that arrive on standard input, until the gateway closes it or exits."""
    with socket.socket(fileno=sys.stdin.fileno()) as control:
        while descriptors := socket.recv_fds(control, 1, 1)[1]:
            session = _Session(settings, socket.socket(fileno=descriptors[0]))
            threading.Thread(target=session.serve, daemon=True).start()


class _Session:
    def __init__(self, settings: HttpsSettings, connection: socket.socket) -> None:
        self._settings = settings
        self._connection = connection
        self._stack = ExitStack()
        self._authority: Authority | None = None

    def serve(self) -> None:
        try:
            with self._stack, self._connection, self._connection.makefile("rb") as lines:
                for line in lines:
                    self._connection.sendall(msgspec.json.encode(self._reply(_REQUESTS.decode(line))) + b"\n")
        except ConnectionError:
            _log.debug("the gateway ended a session before the authority's reply")

    def _reply(self, request: Request) -> Reply:
        try:
            match request:
                case NewKey():
                    return Reply(key=new_private_key())
                case FetchHint(chain):
                    return Reply(hint=self._opened().renewal_hint(chain))
                case OrderStep(account_key, old_chain, step, host, url, key):
                    return Reply(progress=self._opened(account_key, old_chain).ask(step, host, url, key))
        except OrderFailed as it:
            return Reply(failure=(it.kind, str(it), it.is_temporary, it.retry_after_s, it.may_be_stale))

    def _opened(self, account_key: str = "", old_chain: str = "") -> Authority:
        if self._authority is None:
            self._authority = Authority(self._settings, account_key, old_chain)
            self._stack.enter_context(closing(self._authority))
        return self._authority
