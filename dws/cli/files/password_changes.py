"""Keeps `dws put` from exposing old, password-protected pages when the same upload removes the password.

Basic-Auth passwords are set in `_headers` files, which are normally stored first (see `dws.sdk.write_order`).
This module finds the pages that must be replaced or removed even earlier, while they are still protected.
"""

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Final

from dws.access.basic_auth import AuthFiles, AuthRule, Passwords, auth_rule_for, headers_files_for
from dws.access.site_rules import FILE_MAX_BYTES, Rules
from dws.cli import output
from dws.cli.session import Session
from dws.errors import IntegrityError, NotFound, Unavailable
from dws.sdk.batching import grouped_by_size
from dws.sdk.file_scan import PlannedFile
from dws.sdk.write_order import is_headers_file

if TYPE_CHECKING:
    from dws.sdk.client import Client

#: These reads are part of a put, so they wait as long as a put does, for example during a failover.
_PUT_TIMEOUT_S: Final = 60.0


def losing_protection(session: Session, plan: Sequence[PlannedFile], removed: Collection[str]) -> set[str]:
    """Return the pages that an upload must replace or remove before it stores its new `_headers` files.

    Those files set Basic-Auth passwords. Storing them first would expose the old content of pages that lose
    their password, and would let newly added users read pages that are about to be removed.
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
        # A page whose password only changes must wait, or the old password would open its new content.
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

    A file that is too large or unreadable counts as "deny everyone", which is also how gateways treat it. It
    raises no error, because the current upload may be the one that repairs the file.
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
