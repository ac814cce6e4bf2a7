"""Warns if an upload creates a public folder, for example because of a typo in a bucket's name."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Final

from dws.cli import output
from dws.cli.history_text import command_text
from dws.cli.session import Session
from dws.diagnostics.doctor_tenancy import is_open_by_default
from dws.errors import DwsError
from dws.protocol.namespace import is_reserved_name
from dws.sdk.inputs.file_scan import names_text
from dws.tenancy.history import folder_of
from dws.tenancy.records import ROOT

_LOOKUP_MAX_S: Final = 3.0


@contextmanager
def noted(session: Session, names: Iterable[str]) -> Iterator[None]:
    """Warn if the block is the first upload into an undecided folder of a cluster with keys.

    Args:
        names: The pages that the block stores, or the prefix of the site that it deploys.
    """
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
            output.warn(f"could not check who can read this upload: {error}")


def _warn(session: Session, names: list[str], *, only_empty: bool = True) -> None:
    if not (folders := _open_folders(session, names, only_empty) if names else []):
        return
    shown = names_text(["the top-level files" if it == ROOT else f"/{it}/" for it in folders])
    command = command_text(session, "bucket", "set", folders[0] if len(folders) == 1 else ROOT, "--private")
    text = f"anyone can read {shown} over HTTP without a key, because this cluster is public by default"
    output.warn(output.printable(f"{text}; to change that, run `{command}`"))


def _open_folders(session: Session, names: list[str], only_empty: bool) -> list[str]:
    # Imported late, so that `--help` does not load zmq.
    from dws.sdk.client import calls_of
    from dws.sdk.transport.thread_runner import complete

    folders = set(map(folder_of, names))
    with session.client(timeout_s=min(_LOOKUP_MAX_S, session.timeout_s or _LOOKUP_MAX_S)) as client:
        if only_empty:
            usage = complete(calls_of(client)._usage_of(sorted(folders)))
            folders = {it for it, used in zip(sorted(folders), usage, strict=True) if not used.pages}
        if not folders:
            return []
        config = client._config()
    return sorted(folders & {folder_of(name) for name in names if is_open_by_default(config, name)})
