"""Warns if an upload creates a public folder, for example because of a typo in a bucket's name."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Final

from dws.cli import output
from dws.cli.history_text import command_text
from dws.cli.session import Session
from dws.errors import DwsError
from dws.protocol.namespace import is_reserved_name
from dws.sdk.inputs.open_folders import failed_check, new_open_folders, open_folders, warning_for

if TYPE_CHECKING:
    from dws.sdk.client import Client

_LOOKUP_MAX_S: Final = 3.0


@contextmanager
def noted(session: Session, client: "Client", names: Iterable[str]) -> Iterator[None]:
    """Wrap an upload of `names`, and warn if it creates a folder that is public only by default."""
    names = [name for name in names if not is_reserved_name(name)] if session.cluster_has_keys else []
    try:
        _warn(session, client, names)
    except DwsError:
        # The upload waits longer for the cluster, and reports the error if it lasts.
        is_checked = False
    else:
        is_checked = True
    yield
    if not is_checked:
        try:
            _warn(session, client, names, only_empty=False)
        except DwsError as error:
            output.warn(failed_check(error))


def _warn(session: Session, client: "Client", names: list[str], *, only_empty: bool = True) -> None:
    if not names:
        return
    usual_timeout_s, on_silence = client.timeout_s, client._runner._on_silence
    client.timeout_s = min(_LOOKUP_MAX_S, usual_timeout_s)
    try:
        if only_empty:
            folders = client._complete(new_open_folders, names)
        else:
            folders = open_folders(client._config(), names)
    except DwsError:
        # A client reports silence only once, but the upload has to announce its own, longer wait.
        client._runner._on_silence = on_silence
        raise
    finally:
        client.timeout_s = usual_timeout_s
    if warning := warning_for(folders, partial(command_text, session)):
        output.warn(output.printable(warning))
