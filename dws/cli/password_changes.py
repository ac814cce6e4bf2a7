"""Find the pages that a put must replace or remove before it stores its `_headers` files.

`_headers` files are normally stored first (see `dws.sdk.write_order`). If a new version drops a password,
that would expose the old content of the pages that the same command is about to replace or remove.
"""

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Final

from dws.cli import output
from dws.cli.batching import grouped_by_size
from dws.cli.session import Session
from dws.errors import IntegrityError, NotFound, Unavailable
from dws.http.auth.basic_auth import AuthFiles, AuthRule, Passwords, auth_rule_for, headers_files_for
from dws.http.sites.rules import FILE_MAX_BYTES, Rules
from dws.sdk.file_scan import PlannedFile
from dws.sdk.write_order import is_headers_file

if TYPE_CHECKING:
    from dws.sdk.client import Client

#: These reads are part of a put, so they wait as long as a put does, for example during a failover.
_PUT_TIMEOUT_S: Final = 60.0


def losing_protection(session: Session, plan: Sequence[PlannedFile], removed: Collection[str]) -> set[str]:
    """Return the pages to replace or remove first, so that a new `_headers` file exposes no old content.

    These are the uploaded files that lose their password, and the removed pages that a new user could read. A
    file whose password is only changed is not among them: its new content must not get the old password.
    """
    planned = {file.name: _read_file(file) for file in plan if is_headers_file(file.name)}
    if not planned:
        return set()
    names = [name for name in (*(file.name for file in plan), *removed) if not is_headers_file(name)]
    with session.client(timeout_s=session.timeout_s or _PUT_TIMEOUT_S) as client:
        before = _read_stored(client, {file for name in names for file in headers_files_for(name)})
    after = {**before, **planned}
    found = set()
    for name in names:
        if (old := auth_rule_for(name, before)) is None:
            continue
        new = auth_rule_for(name, after)
        if new is None or (name in removed and _admits_more(new, old)):
            found.add(name)
    return found


def _admits_more(new: AuthRule, old: AuthRule) -> bool:
    return not new.error and bool(old.error or new.digests - old.digests)


def _read_file(file: PlannedFile) -> Passwords:
    with file.path.open("rb") as stream:
        return Rules.parse(headers=stream.read(FILE_MAX_BYTES + 1)).passwords


def _read_stored(client: "Client", names: Collection[str]) -> AuthFiles:
    """Read the Basic-Auth passwords from the named `_headers` files in the cluster, skipping missing files.

    As at a gateway, a file that is too large or unreadable blocks access to its folder. It does not fail the
    put, which may be the one that repairs it.
    """
    pages = [page for page in client.stat(sorted(names)) if page]
    passwords = {page.record.name: Passwords.closed("it cannot be read") for page in pages}
    readable = (page.record for page in pages if page.live_copies and page.record.size <= FILE_MAX_BYTES)
    for group in grouped_by_size(readable):
        try:
            contents = client.get_many([record.name for record in group])
        except (IntegrityError, NotFound, Unavailable) as error:
            output.warn(f"cannot read a stored _headers file, so its pages count as protected: {error}")
        else:
            passwords |= {name: Rules.parse(headers=data).passwords for name, data in contents.items()}
    return passwords
