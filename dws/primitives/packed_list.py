"""A compressed list, which holds millions of page names in little memory."""

import zlib
from collections.abc import Collection, Iterable, Iterator
from typing import Final, Self, TypeVar

import msgspec

_BLOCK_ITEMS: Final = 1000

_Item = TypeVar("_Item")


class PackedList(Collection[_Item]):
    """An append-only list that can be iterated many times. A sorted page name takes about half its length.

    `block_type` is `list[T]` for the items' type T, which msgspec must be able to encode. Items are
    compressed in blocks of `block_items`.
    """

    def __init__(self, block_type: type[list[_Item]], block_items: int = _BLOCK_ITEMS) -> None:
        self._block_items = block_items
        self._decode = msgspec.msgpack.Decoder(block_type).decode
        self._blocks: list[bytes] = []
        self._block_count = 0
        self._last: list[_Item] = []

    def append(self, item: _Item) -> None:
        self._last.append(item)
        if len(self._last) == self._block_items:
            self._add_block(self._compress(msgspec.msgpack.encode(self._last)))
            self._last = []

    def extend(self, items: Iterable[_Item]) -> Self:
        for item in items:
            self.append(item)
        return self

    def _compress(self, encoded: bytes) -> bytes:
        return zlib.compress(encoded, 1)

    def _add_block(self, block: bytes) -> None:
        self._blocks.append(block)
        self._block_count += 1

    def _packed_block(self, number: int) -> bytes:
        return self._blocks[number]

    def block(self, number: int) -> list[_Item]:
        """Return the items of one block. The last block is incomplete, and may be empty."""
        if number == self._block_count:
            return self._last
        return self._decode(zlib.decompress(self._packed_block(number)))

    def between(self, start: int, end: int) -> Iterator[_Item]:
        """Yield the items from the index `start` up to `end`."""
        for first in range(start - start % self._block_items, end, self._block_items):
            yield from self.block(first // self._block_items)[max(0, start - first) : end - first]

    @property
    def packed_bytes(self) -> int:
        """The size of the complete blocks in memory."""
        return sum(map(len, self._blocks))

    def __len__(self) -> int:
        return self._block_count * self._block_items + len(self._last)

    def __iter__(self) -> Iterator[_Item]:
        for number in range(self._block_count + 1):
            yield from self.block(number)

    def __contains__(self, item: object) -> bool:
        return any(it == item for it in self)
