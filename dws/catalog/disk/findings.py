"""Recognizes a damaged catalog, and remembers it until the catalog is replaced.

A process that meets the damage leaves the reason in a file. If LMDB crashes the process, Python writes a
traceback to the same file.
"""

import faulthandler
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

import lmdb

from dws.catalog.disk import freshness
from dws.catalog.tables import DamagedCatalog
from dws.runtime.files.atomic_files import overwrite
from dws.runtime.files.store_directory import if_space
from dws.runtime.isolation import ChildCrashed

FINDINGS_NAME: Final = "catalog.faults"
_FINDING: Final = re.compile(r"^damaged: (.+)", re.MULTILINE)
#: A traceback whose innermost frame is in the code that calls LMDB.
_CRASH: Final = re.compile(
    r'^Current thread .*\n  File ".*dws/(catalog/disk|nodes/catalog|runtime/files|stores)/', re.MULTILINE
)
_DAMAGE: Final = (
    DamagedCatalog, ChildCrashed, lmdb.BadTxnError, lmdb.BadValsizeError, lmdb.BadRslotError,
    lmdb.CorruptedError, lmdb.CursorFullError, lmdb.IncompatibleError, lmdb.InvalidError,
    lmdb.InvalidParameterError, lmdb.KeyExistsError, lmdb.MapResizedError, lmdb.NotFoundError,
    lmdb.PageFullError, lmdb.PageNotFoundError, lmdb.VersionMismatchError,
)  # fmt: skip


def damage_in(error: BaseException | None) -> str:
    """Return the damage that has led to an error, or "" for a cause such as a full or failing disk."""
    while error is not None and not (isinstance(error, _DAMAGE) or _is_wrong_version(error)):
        error = error.__cause__ or error.__context__
    return "" if error is None else str(error)


def _is_wrong_version(error: BaseException) -> bool:
    """Return True if LMDB rejects its own format version, which is the same in all releases of dws."""
    # py-lmdb has no class for this error.
    return isinstance(error, lmdb.Error) and "LMDB data format" in str(error)


def record_finding(directory: Path, reason: str) -> None:
    """Remember that the catalog is damaged, and keep the host's gateway from serving it."""
    freshness.revoke(directory)
    with if_space(), (directory / FINDINGS_NAME).open("a", encoding="utf-8") as file:
        file.write(f"\ndamaged: {reason}\n")


def finding(directory: Path) -> str:
    """Return why the catalog is known to be damaged, or ""."""
    file = directory / FINDINGS_NAME
    text = file.read_text("utf-8", "replace") if file.exists() else ""
    if found := _FINDING.search(text):
        return found[1]
    return "the balancer crashed while it used the file" if _CRASH.search(text) else ""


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
            raise DamagedCatalog(f"{directory}: {reason}. The next start repairs the catalog") from error
