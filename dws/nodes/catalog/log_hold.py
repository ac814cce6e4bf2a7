"""Keeps the leader from trimming the log in etcd while this balancer migrates or copies a large catalog.

That takes minutes. Without the hold, a busy cluster's log would have moved on by then, after every attempt.
"""

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Final

from dws import __version__
from dws.balancer.ha.log import FollowerStatus, status_key
from dws.errors import DwsError
from dws.protocol.messages import encode
from dws.stores.shared_log import Put, SharedStore, Transaction

_log = logging.getLogger("dws.peers")

#: The interval between two reports. Work that ends sooner needs none.
_REPORT_S: Final = 2.0
_TIMEOUT_S: Final = 3.0


@contextmanager
def holding_log(connect: Callable[[], SharedStore], name: str, endpoint: str) -> Iterator[None]:
    """Report this balancer as a follower that has applied nothing. Leaders of all releases wait for that."""
    status = FollowerStatus(bytes(16), name, endpoint, 0, 0, __version__, is_preparing=True)
    transaction, is_done = Transaction(then=(Put(status_key(endpoint), encode(status)),)), threading.Event()

    def report() -> None:
        while not is_done.wait(_REPORT_S):
            try:
                with closing(connect()) as etcd:
                    etcd.transact(transaction, _TIMEOUT_S)
            except DwsError as error:
                _log.debug("cannot ask the leader to keep its log: %s", error)

    thread = threading.Thread(target=report, name="dws-log-hold", daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_done.set()
        thread.join()
