"""How an upload is split into parts."""

import pytest

from dws.client.batching.spreading import SplitBudget, split
from dws.client.outbox import PutItem
from dws.protocol.limits import MIB
from dws.sdk.inputs.sources import BytesSource


def item(name: str, size_bytes: int = 1) -> PutItem:
    return PutItem(name, BytesSource(bytes(size_bytes)), size_bytes)


def test_parts_have_similar_page_counts_and_the_largest_comes_last() -> None:
    items = [item(f"/{size}", size) for size in (900, 1, 2, 3, 4, 5, 6)]
    assert [[it.size for it in part] for part in split(items, 3)] == [[5, 2], [6, 3], [900, 4, 1]]
    assert len(split(items, 16)) == len(items)


@pytest.mark.parametrize("rules", ["/x/_headers", "/_redirects", "/_dws/apps/shop"])
def test_batch_with_rules_stays_whole(rules: str) -> None:
    items = [item("/a"), item(rules), item("/b")]
    assert split(items, 16) == [items]


@pytest.mark.parametrize("sizes", [[1] * 1000, [MIB] * 16], ids=["many pages", "many bytes"])
def test_long_upload_splits_only_its_first_batches(sizes: list[int]) -> None:
    budget = SplitBudget()
    assert not budget.take([100 * MIB])
    assert [budget.take(sizes) for _ in range(4)] == [True, True, False, False]
