"""`dws history --purge`, which deletes kept versions for good, and can erase them from the disks."""

from collections.abc import Callable, Collection, Iterator
from functools import partial
from typing import TYPE_CHECKING, Final

from dws.cli import exits, output, prompts, released
from dws.cli.history_text import first_lines, lock_json, lock_text
from dws.cli.progress import ProgressBar
from dws.cli.session import Session
from dws.errors import Conflict, NotFound
from dws.protocol.messages import GOVERNANCE, NULL_VERSION, PageVersion
from dws.protocol.names import format_version, name_error
from dws.protocol.namespace import RELEASES, kind_of
from dws.protocol.version_ids import UNISSUED, own_version
from dws.runtime.spill import difference
from dws.sdk.erase_calls import EraseReport, run_erase
from dws.sdk.history_calls import PurgeReport, run_purge
from dws.sdk.version_calls import find_by_id

if TYPE_CHECKING:
    from dws.sdk.client import Client

_NOT_ERASED: Final = (
    "--erase does not reach backups, copies in a site's releases or under other names, forgotten servers,"
    " names and metadata, or the free blocks and snapshots of file systems; if this was a secret, change it"
)


def purge_versions(
    session: Session, name: str, version: str, bypass_governance: bool, *, yes: bool, dry_run: bool,
    erase: bool = False,
) -> int:  # fmt: skip
    """Show, confirm and purge the kept versions of a page or folder. Return the exit code."""
    asks = not (yes or dry_run)
    if asks:
        prompts.require_terminal("history --purge")
    with session.client() as client:
        number = _number_of(client, name, version) if version else 0
        run = run_erase if erase else run_purge
        purge: Callable[..., PurgeReport] = partial(
            client.internal.run, run, name, version=number, bypass_governance=bypass_governance
        )
        with exits.looking_in_history(), ProgressBar("find the versions"):
            result = purge(dry_run=True)
        remaining = _remaining_text(client, name)
        if kind_of(name) not in RELEASES:
            released.note_deployed_file(client, name + "index.html" * name.endswith("/"))
        if not (result.purged or result.locked or remaining):
            if not erase:
                raise NotFound(f"{name} has no pages and no kept versions")
            output.warn(output.printable(f"{name} has no pages and no kept versions left"))
        prompts.preview(session, _preview(result.purged), asks=asks)
        if result.purged and asks:
            if not prompts.confirm(f"delete {_amount(result.purged)} for good? This cannot be undone"):
                return exits.FAILED
            # A page that was removed while the user read the preview must not be purged unseen.
            if difference(_ids(purge(dry_run=True).purged), _ids(result.purged)):
                raise Conflict(f"{name} has changed since the preview; nothing was purged; run it again")
        if (result.purged or erase) and not dry_run:
            del result  # or millions of versions would be stored twice
            with ProgressBar("purge", unit="version") as bar:
                result = purge(on_progress=bar)
    _report(session, result, dry_run)
    if remaining and not version:
        output.say(f"dws: {output.printable(remaining)}")
    _report_locked(result.locked)
    if isinstance(result, EraseReport):
        output.say(f"dws: {_NOT_ERASED}")
        for server, text in result.remains:
            output.say(output.printable(f"dws: error: deleted versions may remain on {server}: {text}"))
        if result.remains:
            return exits.FAILED
    elif result.purged and not dry_run:
        output.say("dws: the bytes can stay in the web servers' files; to remove them, repeat with --erase")
    return exits.FAILED if result.locked else exits.OK


def _number_of(client: "Client", name: str, version_id: str) -> int:
    """Return the number of the version with this id. The pages of a folder can share a number."""
    found = None if name_error(name) else client.internal.run(find_by_id, name, version_id)
    if (number := found.version if found else own_version(version_id)) in (UNISSUED, NULL_VERSION):
        raise NotFound(f"no such version of {name}: {version_id}")
    return number


def _ids(versions: Collection[PageVersion]) -> Iterator[str]:
    return (f"{each.name} {each.version}" for each in versions)


def _size(page: PageVersion) -> int:
    return page.record.size if page.record else 0


def _amount(versions: Collection[PageVersion]) -> str:
    return f"{output.counted(len(versions), 'version')} ({output.bytes_text(sum(map(_size, versions)))})"


def _preview(versions: Collection[PageVersion]) -> list[str]:
    lines = (
        f"{format_version(it.version):>14}  {output.bytes_text(_size(it)):>10}  {it.name}" for it in versions
    )
    return first_lines(lines, len(versions))


def _remaining_text(client: "Client", name: str) -> str:
    """Say which current versions a purge leaves, or return "" if there are none."""
    if not name.endswith("/") and (page := client.stat([name])[0]):
        current = format_version(page.record.version)
        return f"the current version of {name}, {current}, remains; to purge it too, first run `dws rm`"
    folder = name.removesuffix("/") + "/"
    return f"the current pages below {folder} remain" if client.listing(folder, limit=1).records else ""


def _report(session: Session, result: PurgeReport, dry_run: bool) -> None:
    output.warn_of_each(result.warnings)
    text = f"{'would purge' if dry_run else 'purged'} {_amount(result.purged)}"
    erasure: dict[str, object] = {}
    if isinstance(result, EraseReport):
        servers = output.counted(len(result.erased), "web server")
        text += f"; {'would erase' if dry_run else 'erased'} the deleted versions from {servers}"
        remains = [{"server": server, "text": why} for server, why in result.remains]
        erasure = {"erased": result.erased, "remains": remains}
    if session.json:
        purged, locked = (map(_version_json, each) for each in (result.purged, result.locked))
        output.emit_json_object({"dry_run": dry_run, "purged": purged, "locked": locked, **erasure})
    else:
        output.data(text)


def _report_locked(locked: Collection[PageVersion]) -> None:
    if not locked:
        return
    output.say(f"dws: error: Object Lock protects {_amount(locked)}, which cannot be purged:")
    lines = (f"{format_version(it.version)}  {it.name}: {lock_text(it.revision.lock)}" for it in locked)
    for line in first_lines(lines, len(locked)):
        output.say(output.printable(line))
    if any((lock := it.revision.lock) and lock.mode == GOVERNANCE and not lock.legal_hold for it in locked):
        output.say("an admin can override governance mode with --bypass-governance")


def _version_json(page: PageVersion) -> dict[str, object]:
    version, lock = format_version(page.version), lock_json(page.revision.lock)
    return {"name": page.name, "version": version, "size": _size(page), "lock": lock}
