"""Ways to interrupt any store: reopening it, and making a system call fail."""

import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch


@contextmanager
def reopening(open_store: Callable[..., Any]) -> Iterator[Callable[..., Any]]:
    """Yield a version of `open_store` that first closes the previous store. Close the last store on exit."""
    with ExitStack() as opened:

        def reopen(**options: Any) -> Any:
            opened.close()
            return opened.enter_context(closing(open_store(**options)))

        yield reopen


def failing(owner: object, function: str, number: int) -> AbstractContextManager[object]:
    """Make a function of `owner` raise an OSError with the given errno inside a `with` block."""

    def fail(*_: object) -> None:
        raise OSError(number, os.strerror(number))

    return patch.object(owner, function, fail)


def deleted_files(pid: object) -> list[str]:
    """Return the deleted files that a process has open, and whose disk space is therefore still in use."""
    links = []
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            links.append(os.readlink(link))
    return [it for it in links if it.endswith("(deleted)")]
