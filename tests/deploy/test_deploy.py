"""How a deploy cuts what it sends."""

import pytest

from dws.deploy.deploy import batches
from dws.protocol.limits import BATCH_MAX_PAGES, KIB, MIB


@pytest.mark.parametrize(
    ("bytes_s", "largest_bytes"), [(8 * KIB, 256 * KIB), (200 * KIB, MIB), (99 * MIB, 8 * MIB)]
)
def test_batch_size_adapts_to_the_upload_bandwidth(bytes_s: int, largest_bytes: int) -> None:
    sizes, sent = {b"%d" % number: 64 * KIB for number in range(500)}, []
    for batch in batches(sizes, lambda: sum(sent) / bytes_s):
        batch_bytes = sum(sizes[each] for each in batch)
        sent.append(batch_bytes)
    assert (max(sent), sum(sent)) == (largest_bytes, sum(sizes.values()))


def test_batches_are_never_empty_and_are_split_at_size_and_page_limits() -> None:
    sizes = {b"full": MIB, b"large": MIB + 1} | {b"%d" % number: 1 for number in range(BATCH_MAX_PAGES + 1)}
    assert [len(batch) for batch in batches(sizes, lambda: 0.0)] == [1, BATCH_MAX_PAGES, 1, 1]
