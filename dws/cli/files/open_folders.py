"""Warns if an upload creates a public folder, for example after a typo, or web pages that run no scripts."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Final

from dws.cli import exposure, output
from dws.cli.history_text import command_text
from dws.cli.session import Session
from dws.doctor.rules.sites import may_be_meant_as_site, scripts_blocked
from dws.errors import DwsError
from dws.protocol.namespace import is_reserved_name
from dws.sdk.inputs.content_types import content_type
from dws.sdk.inputs.open_folders import failed_check, new_open_folders, open_folders, warning_for
from dws.tenancy.config import top_folder

if TYPE_CHECKING:
    from dws.sdk.client import Client

_LOOKUP_MAX_S: Final = 3.0


@contextmanager
def noted(session: Session, client: "Client", names: Iterable[str]) -> Iterator[None]:
    """Wrap an upload of `names`, and warn if it creates a folder that is public only by default."""
    uploaded = [name for name in names if not is_reserved_name(name)]
    names = uploaded if session.cluster_has_keys else []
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
    _warn_of_sandbox(client, uploaded)


def _warn_of_sandbox(client: "Client", names: list[str]) -> None:
    if not (pages := [name for name in names if name.count("/") > 1 and content_type(name) == "text/html"]):
        return
    try:
        config = client.internal.config()
    except DwsError as error:
        output.warn(f"could not check whether the uploaded web pages may run scripts: {error}")
        return
    for bucket in sorted({top_folder(name) for name in pages if may_be_meant_as_site(config, name)}):
        output.warn(exposure.finding_line(scripts_blocked(bucket)))


def _warn(session: Session, client: "Client", names: list[str], *, only_empty: bool = True) -> None:
    if not names:
        return
    usual_timeout_s, on_silence = client.timeout_s, client.internal.runner.on_silence
    client.timeout_s = min(_LOOKUP_MAX_S, usual_timeout_s)
    try:
        if only_empty:
            folders = client.internal.run(new_open_folders, names)
        else:
            folders = open_folders(client.internal.config(), names)
    except DwsError:
        # A client reports silence only once, but the upload has to announce its own, longer wait.
        client.internal.runner.on_silence = on_silence
        raise
    finally:
        client.timeout_s = usual_timeout_s
    if warning := warning_for(folders, partial(command_text, session)):
        output.warn(output.printable(warning))
