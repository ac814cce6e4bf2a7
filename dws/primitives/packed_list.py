"""A compressed list, for commands that must remember millions of page names before they act."""

import zlib
from collections.abc import Iterator
from typing import Final, Generic, TypeVar

import msgspec

_BLOCK_ITEMS: Final = 1000

_Item = TypeVar("_Item")


class PackedList(Generic[_Item]):
    """An append-only list that can be iterated many times. A sorted page name takes about half its length.

    `block_type` is `list[T]` for the items' type T, which msgspec must be able to encode.
    """

    def __init__(self, block_type: type[list[_Item]]) -> None:
        self._decode = msgspec.msgpack.Decoder(block_type).decode
        self._blocks: list[bytes] = []
        self._last: list[_Item] = []

    def append(self, item: _Item) -> None:
        self._last.append(item)
        if len(self._last) == _BLOCK_ITEMS:
            self._blocks.append(zlib.compress(msgspec.msgpack.encode(self._last), 1))
            self._last = []

    def __len__(self) -> int:
        return len(self._blocks) * _BLOCK_ITEMS + len(self._last)

    def __iter__(self) -> Iterator[_Item]:
        for block in self._blocks:
            yield from self._decode(zlib.decompress(block))
        yield from self._last
