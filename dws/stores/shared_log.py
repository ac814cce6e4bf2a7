"""The interface to the transactional key-value store (etcd) that balancers share in HA mode.

Keys are strings and values are bytes. Each change gets a revision number higher than all earlier ones.
"""

from typing import Protocol

from msgspec import Struct


class Has(Struct, frozen=True):
    """An etcd transaction condition: the key has this value."""

    key: str
    value: bytes


class Unchanged(Struct, frozen=True):
    """An etcd transaction condition: the key was last modified in `revision` (0: the key does not exist)."""

    key: str
    revision: int


class Put(Struct, frozen=True):
    key: str
    value: bytes


class Delete(Struct, frozen=True):
    """A transaction step that deletes one key or, if `end` is set, all keys in [key, end)."""

    key: str
    end: str = ""


class ReadRange(Struct, frozen=True):
    """A transaction step that reads one key or, if `end` is set, the keys in [key, end) in order. A `limit`
    of 0 means no limit. With `keys_only`, all returned values are empty."""

    key: str
    end: str = ""
    limit: int = 0
    keys_only: bool = False


class Transaction(Struct, frozen=True):
    """An atomic etcd transaction that runs `then` if all conditions hold, and `otherwise` if not. With
    `may_lag`, a read-only transaction may be served by an etcd member whose data is stale."""

    conditions: tuple[Has | Unchanged, ...] = ()
    then: tuple[Put | Delete | ReadRange, ...] = ()
    otherwise: tuple[ReadRange, ...] = ()
    may_lag: bool = False


class Item(Struct, frozen=True):
    key: str
    value: bytes
    revision: int  # of its last change


class Transacted(Struct, frozen=True):
    """An etcd transaction's result. `done` is True if its conditions held. `found` has, for each read step,
    the keys and values that it returned."""

    done: bool
    revision: int  # of the store, after the transaction
    found: tuple[tuple[Item, ...], ...] = ()


class SharedStore(Protocol):
    """A thread-safe transactional key-value store. `timeout_s` limits idle time, not a call's total time.

    Calls raise Unreachable if no response arrived; the request may have taken effect, or may still do so.
    They raise Full if the store is out of space, or Refused if it rejects the request; then nothing changed.
    """

    def transact(self, transaction: Transaction, timeout_s: float) -> Transacted: ...

    def compact(self, revision: int, timeout_s: float) -> None:
        """Make etcd discard the values that were overwritten or deleted before `revision`, to free space."""

    def close(self) -> None: ...
