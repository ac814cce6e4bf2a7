"""Runs a blocking call that cannot be interrupted, such as a DNS lookup, so that its caller can give up."""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import TypeVar

_Result = TypeVar("_Result")


def in_background(call: Callable[[], _Result], name: str) -> Future[_Result]:
    """Start `call` in a new thread. Unlike an executor's thread, it does not delay the program's exit."""
    future: Future[_Result] = Future()

    def run() -> None:
        try:
            future.set_result(call())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, name=name, daemon=True).start()
    return future
