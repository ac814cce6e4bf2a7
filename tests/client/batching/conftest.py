import pytest

from dws.client.batching import put_batcher


@pytest.fixture
def eager_split(monkeypatch: pytest.MonkeyPatch) -> None:
    """Divide even two uploads between batches, so that a few callers can show how batches interact."""
    monkeypatch.setattr(put_batcher, "SPLIT_MIN_UPLOADS", 2)
