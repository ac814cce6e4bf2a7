"""Which uploads share a batch."""

import pytest

from dws.client.batching.coalescer import JOINED_MAX_BYTES, REJOIN_WAIT_S, STALLED_WAIT_S, PutBatcher
from dws.protocol.limits import BATCH_MAX_PAGES


def offer(joining: PutBatcher[str], *pages: str, now: float = 0.0) -> None:
    for page in pages:
        joining.offer([page[:2]], 1, page, now)


@pytest.mark.usefixtures("eager_split")
def test_uploads_wait_for_the_next_batch_while_two_are_in_flight() -> None:
    joining: PutBatcher[str] = PutBatcher()
    offer(joining, "/a", "/b")
    assert joining.take(0.0) == ["/a"]
    assert joining.take(0.0) == ["/b"]
    offer(joining, "/c", "/d", now=0.01)
    assert joining.take(0.02) == []
    assert len(joining) == 2
    joining.ended(1, 0.03)
    assert joining.take(0.03) == ["/c", "/d"]
    assert len(joining) == 0
    assert joining.take(9.0) == []


@pytest.mark.usefixtures("eager_split")
def test_each_of_two_batches_has_half_of_the_uploads() -> None:
    joining: PutBatcher[str] = PutBatcher()
    offer(joining, "/a", "/b", "/c", "/d", "/e")
    assert joining.take(0.0) == ["/a", "/b", "/c"]
    assert joining.take(0.0) == ["/d", "/e"]


@pytest.mark.usefixtures("eager_split")
def test_batcher_waits_briefly_for_finished_callers_to_upload_again() -> None:
    joining: PutBatcher[str] = PutBatcher()
    offer(joining, "/a", "/b", "/c", "/d")
    joining.take(0.0)
    joining.take(0.0)
    joining.ended(2, 1.0)
    offer(joining, "/e", now=1.0)
    assert joining.take(1.0) == []
    assert joining.wake_at() == 1.0 + REJOIN_WAIT_S
    offer(joining, "/f", now=1.001)
    assert joining.take(1.001) == ["/e", "/f"]
    joining.ended(2, 2.0)
    offer(joining, "/g", now=2.0)
    assert joining.take(2.001) == []
    assert joining.take(2.0 + REJOIN_WAIT_S) == ["/g"]


@pytest.mark.parametrize(("uploads", "first_batch"), [(2, 2), (23, 23), (24, 12)])
def test_batch_is_split_only_if_many_uploads_are_queued(uploads: int, first_batch: int) -> None:
    batcher: PutBatcher[int] = PutBatcher()
    for number in range(uploads):
        batcher.offer([f"/{number}"], 1, number, 0.0)
    assert batcher.take(0.0) == list(range(first_batch))


def test_an_upload_does_not_wait_for_the_only_running_batch() -> None:
    batcher: PutBatcher[str] = PutBatcher()
    offer(batcher, "/a", "/b")
    assert batcher.take(0.0) == ["/a", "/b"]
    offer(batcher, "/c", now=0.001)
    assert batcher.take(0.001) == ["/c"]


def test_sequential_uploads_are_sent_without_delay() -> None:
    joining: PutBatcher[str] = PutBatcher()
    for number in range(3):
        offer(joining, "/a", now=number)
        assert joining.take(number) == ["/a"]
        joining.ended(1, number + 0.5)


@pytest.mark.usefixtures("eager_split")
def test_stalled_batches_delay_a_new_upload_only_briefly() -> None:
    joining: PutBatcher[str] = PutBatcher()
    offer(joining, "/a", "/b")
    joining.take(0.0)
    joining.take(0.0)
    offer(joining, "/c", now=5.0)
    assert joining.wake_at() == 5.0 + STALLED_WAIT_S
    assert joining.take(5.0) == []
    assert joining.take(5.0 + STALLED_WAIT_S) == ["/c"]


@pytest.mark.usefixtures("eager_split")
def test_puts_of_the_same_page_use_separate_batches_in_order() -> None:
    joining: PutBatcher[str] = PutBatcher()
    offer(joining, "/a first", "/a second", "/b", "/c")
    assert joining.take(0.0) == ["/a first"]
    assert joining.take(0.0) == ["/a second", "/b"]


@pytest.mark.parametrize(
    ("size_bytes", "pages"),
    [(JOINED_MAX_BYTES, 1), (JOINED_MAX_BYTES // 2, 2), (JOINED_MAX_BYTES // 2 + 1, 1), (0, BATCH_MAX_PAGES)],
)
def test_a_batch_is_bounded(size_bytes: int, pages: int) -> None:
    joining: PutBatcher[int] = PutBatcher()
    for number in range(3 * BATCH_MAX_PAGES):
        joining.offer([f"/{number}"], size_bytes, number, 0.0)
    assert joining.take(0.0) == list(range(pages))
    assert len(joining) == 3 * BATCH_MAX_PAGES - pages
