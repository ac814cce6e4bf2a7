"""A compressed list, which holds millions of page names in little memory."""

import zlib
from collections.abc import Iterator
from typing import Final, Generic, TypeVar

import msgspec

_BLOCK_ITEMS: Final = 1000

_Item = TypeVar("_Item")


class PackedList(Generic[_Item]):
    """An append-only list that can be iterated many times. A sorted page name takes about half its length.

    `block_type` is `list[T]` for the items' type T, which msgspec must be able to encode. Items are
    compressed in blocks of `block_items`.
    """

    def __init__(self, block_type: type[list[_Item]], block_items: int = _BLOCK_ITEMS) -> None:
        self._block_items = block_items
        self._decode = msgspec.msgpack.Decoder(block_type).decode
        self._blocks: list[bytes] = []
        self._last: list[_Item] = []

    def append(self, item: _Item) -> None:
        self._last.append(item)
        if len(self._last) == self._block_items:
            self._blocks.append(zlib.compress(msgspec.msgpack.encode(self._last), 1))
            self._last = []

    @property
    def packed_bytes(self) -> int:
        """The size of the complete blocks."""
        return sum(map(len, self._blocks))

    def __len__(self) -> int:
        return len(self._blocks) * self._block_items + len(self._last)

    def __iter__(self) -> Iterator[_Item]:
        for block in self._blocks:
            yield from self._decode(zlib.decompress(block))
        yield from self._last
