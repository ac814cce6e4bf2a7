"""Which operations of a commit share a transaction.

What lives here: when the next operation must not join those that wait. What must not: what they do.
"""

from dws.stores.interface import (
    DiscardStaged,
    DropRecords,
    KeepCursor,
    PageStoreOp,
    Remember,
    SetAside,
    StoreBatch,
    WriteStaged,
)

#: Operations on records.
Recorded = StoreBatch | DropRecords | Remember | SetAside | KeepCursor


class Group:
    """Operations on records that wait to share a transaction, with their indexes among all operations."""

    def __init__(self) -> None:
        self.ops: list[Recorded] = []
        self.indexes: list[int] = []
        self._handles: set[int] = set()  # of the staged files that they store
        self._drops = False

    def add(self, index: int, op: Recorded) -> None:
        self.ops.append(op)
        self.indexes.append(index)
        self._handles |= _staged_handles(op)
        self._drops = self._drops or isinstance(op, DropRecords | SetAside)

    def must_go_before(self, op: PageStoreOp) -> bool:
        """Whether `op` would find something else if the group were settled after it."""
        if isinstance(op, WriteStaged):
            return op.handle in self._handles
        if isinstance(op, DiscardStaged):
            return not self._handles.isdisjoint(op.handles)
        # The files of dropped pages are deleted after the transaction, which must not hit one stored again.
        return self._drops and bool(_staged_handles(op))


def _staged_handles(op: Recorded) -> set[int]:
    if isinstance(op, StoreBatch):
        return {blob.staged for blob in op.blobs if blob.data is None}
    return set()


def bytes_of(op: Recorded) -> int:
    """Of the pages that it stores."""
    return sum(blob.record.size for blob in op.blobs) if isinstance(op, StoreBatch) else 0
