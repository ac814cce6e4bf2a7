"""Conversion of dws errors to the OSErrors that fsspec's callers expect."""

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager

from dws.bulk.record import Busy
from dws.errors import Conflict, NotAllowed, NotFound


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
    except NotAllowed as error:
        raise os_error(errno.EACCES, name, str(error)) from None
