"""Splitting of an iterable into lists of a limited length."""

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import TypeVar

_Item = TypeVar("_Item")


def grouped(items: Iterable[_Item], size: int) -> Iterator[list[_Item]]:
    """Yield consecutive groups of `items`, each with at most `size` elements."""
    rest = iter(items)
    while group := list(islice(rest, size)):
        yield group
