"""Conversion of dws errors to the OSErrors that fsspec's callers expect."""

import errno
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Final, ParamSpec

from dws.bulk.record import Busy
from dws.errors import Conflict, NotAllowed, NotFound
from dws.hazards import Unsafe

_BUSY_MAX_S: Final = 600.0

_Arguments = ParamSpec("_Arguments")


def os_error(code: int, name: str, text: str = "") -> OSError:
    """Return the subclass of OSError that belongs to the error number `code`."""
    return OSError(code, text or os.strerror(code), name)


@contextmanager
def os_errors(name: str) -> Iterator[None]:
    """Convert the errors that have an equivalent in a local file system."""
    try:
        yield
    except NotFound as error:
        raise os_error(errno.ENOENT, name, str(error)) from None
    except Busy as error:
        raise os_error(errno.EBUSY, name, str(error)) from None
    except Conflict as error:
        raise os_error(errno.EEXIST, name, str(error)) from None
    except (NotAllowed, Unsafe) as error:
        raise os_error(errno.EACCES, name, str(error)) from None


def waiting_while_busy(change: Callable[_Arguments, None]) -> Callable[_Arguments, None]:
    """Repeat a change that another one keeps from starting, as when workers move results into one folder."""

    @wraps(change)
    def wait(*arguments: _Arguments.args, **options: _Arguments.kwargs) -> None:
        deadline = time.monotonic() + _BUSY_MAX_S
        while True:
            try:
                return change(*arguments, **options)
            except OSError as error:
                # Each attempt has watched the other change for a moment, so no pause is needed.
                if error.errno != errno.EBUSY or time.monotonic() >= deadline:
                    raise

    return wait
