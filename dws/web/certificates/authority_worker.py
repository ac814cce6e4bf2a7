"""The child process of authority_process.py. It serves each session with the authority in a thread."""

import logging
import socket
import sys
import threading
from contextlib import ExitStack, closing
from datetime import UTC, datetime, timedelta
from typing import Any, Final

import msgspec
from blake3 import blake3

from dws.auth.private_authority import PrivateAuthority, new_private_key
from dws.web.certificates.authority import Authority
from dws.web.certificates.authority_process import (
    FetchHint,
    NewKey,
    OrderStep,
    RecordStep,
    Reply,
    Request,
    Sign,
)
from dws.web.certificates.dns_records import ChallengeRecord
from dws.web.certificates.issuance import OrderFailed, Step
from dws.web.certificates.settings import HttpsSettings

_log = logging.getLogger("dws.https")

_REQUESTS: Final = msgspec.json.Decoder(Request)
#: Changing this text would replace the root that clients have installed.
_PURPOSE: Final = "dws internal certificate authority 1"
#: dws cannot revoke an internal certificate. A third of this is the time to mend a failed renewal.
_INTERNAL_LIFETIME: Final = timedelta(days=7)
_CLOCK_SKEW: Final = timedelta(hours=1)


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
                case Sign(secret, host):
                    return _signed(secret, host)
                case RecordStep(access, step, host, value):
                    record = ChallengeRecord(access, host, value)
                    if step is not Step.CHECK:
                        record.change(is_added=step is Step.PUBLISH)
                    return Reply(lagging_servers=record.lagging_servers() if step else [])
                case OrderStep(account_key, old_chain, binding, by_dns, step, host, url, key):
                    authority = self._opened(account_key, old_chain, binding, by_dns)
                    return Reply(progress=authority.ask(step, host, url, key))
        except OrderFailed as it:
            return Reply(failure=(it.kind, str(it), it.is_temporary, it.retry_after_s, it.may_be_stale))

    def _opened(self, *arguments: Any) -> Authority:
        if self._authority is None:
            self._authority = Authority(self._settings, *arguments)
            self._stack.enter_context(closing(self._authority))
        return self._authority


def _signed(secret: str, host: str) -> Reply:
    # The name tells the roots of several clusters apart in a trust store.
    mark = blake3(secret.encode(), derive_key_context=f"{_PURPOSE} name").hexdigest(4)
    authority = PrivateAuthority(secret, _PURPOSE, f"CN=dws internal authority {mark}")
    begins = datetime.now(UTC) - _CLOCK_SKEW
    certificate, key = authority.issue(host, (begins, begins + _INTERNAL_LIFETIME), is_client=False)
    # `dws cert root` finds the root in the chain, because a client has no key file.
    return Reply(key=key, chain=certificate + authority.root())
