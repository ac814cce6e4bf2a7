import pytest

from dws.client.batching import coalescer


@pytest.fixture
def eager_split(monkeypatch: pytest.MonkeyPatch) -> None:
    """Divide even two uploads between batches, so that a few callers can show how batches interact."""
    monkeypatch.setattr(coalescer, "SPLIT_MIN_UPLOADS", 2)
