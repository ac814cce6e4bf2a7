"""Warns, asks or refuses before `dws put` or `dws rm` publishes protected content."""

from collections.abc import Iterable, Mapping

from dws.bulk.review import publication_warning
from dws.bulk.undo.publication import check_unpublished
from dws.cli import output, prompts, released
from dws.cli.session import Session
from dws.deploy.ordinary_pages import OrdinaryPages
from dws.errors import DwsError, IntegrityError, NotFound, Refused, Unavailable
from dws.protocol.names import site_of
from dws.protocol.releases import read_state, state_name
from dws.sdk.client import Client, calls_of
from dws.sdk.transport.thread_runner import complete


def review(
    session: Session, removed: Iterable[str] = (), uploaded: Mapping[str, bytes] = {},
    arriving: Iterable[tuple[str, str]] = (), *, may_ask: bool,
) -> bool:  # fmt: skip
    """Warn if a change would publish protected content. Return False if the user then declines it."""
    if not (removed or uploaded):
        return True
    try:
        with session.client() as client:
            warning = client.internal.run(publication_warning, removed, uploaded, arriving)
    except DwsError as error:
        # A dry run works without a cluster, and this change may be the one that repairs a damaged file.
        output.warn(f"could not check whether this publishes protected content: {error}")
        return True
    if warning:
        output.warn(output.printable(warning))
    return prompts.confirm("continue anyway?") if warning and may_ask and prompts.is_interactive() else True


def check_hidden_files(client: Client, releases_folder: str) -> None:
    """Warn of the files that removing only a site's releases publishes. Raise Refused for private ones."""
    site = site_of(f"{releases_folder}/")
    try:
        state = read_state(client.get(state_name(site)))
    except NotFound:
        return
    except (IntegrityError, Refused, Unavailable):
        state = None  # A damaged state hides all files too.
    if state is None or state.hides_pages:
        client.internal.run(check_unpublished, f"{site}/", {}, state=state)
        if outer := site and released.deployed_site_of(client, site.rpartition("/")[0])[0]:
            output.warn_of_each([f"visitors of {site}/ will get the files that the site {outer} has there"])
        else:
            output.warn_of_each(complete(OrdinaryPages(calls_of(client), site).publication_warnings()))
