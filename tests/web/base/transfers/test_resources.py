"""Requests are admitted by the memory that they hold."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dws.errors import TryAgain
from dws.protocol.limits import KIB
from dws.web.base.transfers.resources import Transfers


def request(version="1.1", tls=None):
    return SimpleNamespace(http_version=version, connection=SimpleNamespace(tls=tls))


def test_one_stream_of_a_tls_connection_counts_the_buffer_of_the_connection(monkeypatch):
    monkeypatch.setattr("resource.getrlimit", lambda _: (2**19, 2**19))
    transfers, stream = Transfers(), request("2.0", Mock(claim=None))
    with transfers.admit(stream, "a") as first:
        assert (first.amount, transfers.admit(stream, "a").amount) == (80 * KIB, 16 * KIB)
    assert transfers.admit(stream, "a").amount == 80 * KIB


def test_each_stream_counts_against_a_low_limit_on_open_files(monkeypatch):
    monkeypatch.setattr("resource.getrlimit", lambda _: (1024, 1024))
    transfers = Transfers()
    with pytest.raises(TryAgain, match="no memory left"):
        for _ in range(1024 // 3 + 1):
            transfers.admit(request("2.0"), "a")


def test_bucket_that_fills_the_budget_does_not_keep_another_out():
    transfers = Transfers()
    with pytest.raises(TryAgain, match="no memory left"):
        for _ in range(100_000):
            transfers.admit(request(), "greedy")
    assert all(transfers.admit(request(), "other").amount for _ in range(20))
