"""Recognizes a damaged catalog, and remembers it until the catalog is replaced.

A process that meets the damage leaves the reason in a file. If LMDB crashes the process, Python writes a
traceback to the same file. The reason UNREADABLE proves no damage, because the disk's errors may pass.
"""

import faulthandler
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

import lmdb

from dws.catalog.disk import freshness
from dws.catalog.disk.catalog_file import UNREADABLE, open_for_reading
from dws.catalog.tables import DamagedCatalog
from dws.runtime.files.atomic_files import overwrite
from dws.runtime.files.store_directory import CATALOG_NAME, if_space
from dws.runtime.isolation import ChildCrashed

FINDINGS_NAME: Final = "catalog.faults"
_FINDING: Final = re.compile(r"^damaged: (.+)", re.MULTILINE)
#: A traceback whose innermost frame is in the code that calls LMDB.
_CRASH: Final = re.compile(
    r'^Current thread .*\n  File ".*dws/(catalog/disk|nodes/catalog|runtime/files|stores)/', re.MULTILINE
)
#: The kernel sends this signal if it cannot read a block of a mapped file.
_BUS_ERROR: Final = "Bus error"
_DAMAGE: Final = (
    DamagedCatalog, ChildCrashed, lmdb.BadTxnError, lmdb.BadValsizeError, lmdb.BadRslotError,
    lmdb.CorruptedError, lmdb.CursorFullError, lmdb.IncompatibleError, lmdb.InvalidError,
    lmdb.InvalidParameterError, lmdb.KeyExistsError, lmdb.MapResizedError, lmdb.NotFoundError,
    lmdb.PageFullError, lmdb.PageNotFoundError, lmdb.VersionMismatchError,
)  # fmt: skip


def damage_in(error: BaseException | None) -> str:
    """Return the damage that has led to an error, UNREADABLE, or "" for a cause such as a full disk."""
    while error is not None and not (isinstance(error, _DAMAGE) or _is_wrong_version(error)):
        error = error.__cause__ or error.__context__
    if isinstance(error, ChildCrashed) and "SIGBUS" in str(error):
        return UNREADABLE
    return "" if error is None else str(error)


def damage_at(directory: Path, error: BaseException) -> str:
    """Like `damage_in`, but tell a truncated catalog from an unreadable one. The catalog must be closed."""
    if (reason := damage_in(error)) == UNREADABLE:
        with open_for_reading(file := directory / CATALOG_NAME) as environment:
            if file.stat().st_size <= environment.info()["last_pgno"] * environment.stat()["psize"]:
                return f"{CATALOG_NAME} is truncated"
    return reason


def _is_wrong_version(error: BaseException) -> bool:
    """Return True if LMDB rejects its own format version, which is the same in all releases of dws."""
    # py-lmdb has no class for this error.
    return isinstance(error, lmdb.Error) and "LMDB data format" in str(error)


def record_finding(directory: Path, reason: str) -> None:
    """Remember a reason from `damage_in`, and keep the host's gateway from serving a damaged catalog."""
    if reason != UNREADABLE:
        freshness.revoke(directory)
    with if_space(), (directory / FINDINGS_NAME).open("a", encoding="utf-8") as file:
        file.write(f"\ndamaged: {reason}\n")


def finding(directory: Path) -> str:
    """Return why the catalog is known to be damaged, or else UNREADABLE, or ""."""
    file = directory / FINDINGS_NAME
    text = file.read_text("utf-8", "replace") if file.exists() else ""
    reasons = _FINDING.findall(text) + [
        UNREADABLE if crash.startswith(_BUS_ERROR) else "the balancer crashed while it used the file"
        for crash in text.split("Fatal Python error: ")
        if _CRASH.search(crash)
    ]
    return min(reasons, key=lambda it: it == UNREADABLE, default="")


def clear_findings(directory: Path) -> None:
    if (file := directory / FINDINGS_NAME).exists() and file.stat().st_size:
        overwrite(file, b"")


@contextmanager
def recording_findings(directory: Path) -> Iterator[None]:
    """Record any damage that ends the block or crashes the process. Such an error becomes DamagedCatalog."""
    with ExitStack() as stack:
        with if_space():
            # The file stays open, because a crashing process cannot open files.
            faulthandler.enable(stack.enter_context((directory / FINDINGS_NAME).open("ab")))
            stack.callback(faulthandler.disable)
        try:
            yield
        except Exception as error:
            if not (reason := damage_in(error)):
                raise
            record_finding(directory, reason)
            raise DamagedCatalog(f"{directory}: {reason}. The next start checks the catalog") from error
