"""Warns if an upload creates a public folder, for example because of a typo in a bucket's name."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final

from dws.cli import output
from dws.cli.history_text import command_text
from dws.cli.session import Session
from dws.errors import DwsError
from dws.protocol.namespace import is_reserved_name
from dws.sdk.inputs.open_folders import failed_check, new_open_folders, open_folders, warning_for

_LOOKUP_MAX_S: Final = 3.0


@contextmanager
def noted(session: Session, names: Iterable[str]) -> Iterator[None]:
    """Wrap an upload of `names`, and warn if it creates a folder that is public only by default."""
    names = [name for name in names if not is_reserved_name(name)] if session.key else []
    try:
        _warn(session, names)
    except DwsError:
        # The upload waits longer for the cluster, and reports the error if it lasts.
        is_checked = False
    else:
        is_checked = True
    yield
    if not is_checked:
        try:
            _warn(session, names, only_empty=False)
        except DwsError as error:
            output.warn(failed_check(error))


def _warn(session: Session, names: list[str], *, only_empty: bool = True) -> None:
    if not names:
        return
    with session.client(timeout_s=min(_LOOKUP_MAX_S, session.timeout_s or _LOOKUP_MAX_S)) as client:
        if only_empty:
            folders = client._complete(new_open_folders, names)
        else:
            folders = open_folders(client._config(), names)
    if warning := warning_for(folders, partial(command_text, session)):
        output.warn(output.printable(warning))
