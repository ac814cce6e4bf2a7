"""What clients may ask of the balancer, with names, batches, numbers and bounds that cannot be."""

import math
import random

import pytest

from dws.protocol.limits import BATCH_MAX_BYTES
from dws.protocol.messages import (
    Abort,
    Await,
    List,
    Locate,
    Ping,
    PutPage,
    Read,
    Relay,
    Remove,
    RemovePage,
    Reserve,
    Reserved,
    Stat,
    encode,
)
from tests.cluster.bad_input.line import AT_ONCE_S, BAD_NAMES, U64_MAX, Line, put_page, reserve
from tests.support.launcher.launch import NodeCluster
from tests.support.launcher.wire import Wire


def test_reserve_and_remove_reject_invalid_page_names(to_clients: Line) -> None:
    for name in BAD_NAMES:
        assert to_clients.refusal(reserve(put_page(), put_page(name))) == "bad-name", name
        remove = Remove(random.randbytes(16), 1, [RemovePage("/a"), RemovePage(name)], 5.0)
        assert to_clients.refusal(remove) == "bad-name", name


def test_locate_and_stat_find_no_page_for_an_invalid_name(to_clients: Line) -> None:
    names = [name for name in BAD_NAMES if 0 < len(name) <= 1024]
    assert to_clients.ask(Locate(names)).pages == [None] * len(names)
    assert to_clients.ask(Stat(names)).pages == [None] * len(names)


@pytest.mark.parametrize(
    ("batch", "code"),
    [
        (reserve(), "bad-request"),
        (Relay(b"", 1.0), "bad-request"),
        (Relay(encode(Relay(encode(Ping()), 1.0)), 1.0), "bad-request"),
        (reserve(*(put_page(f"/{n}") for n in range(1001))), "bad-request"),
        (reserve(put_page(), put_page()), "bad-request"),
        (reserve(put_page(size=-1), put_page("/other")), "bad-request"),
        (reserve(put_page(size=-2)), "bad-request"),
        (reserve(put_page(size=(64 << 30) + 1)), "bad-request"),
        (reserve(put_page(size=BATCH_MAX_BYTES), put_page("/other")), "over-bound"),
        (reserve(put_page(digest=b"short")), "bad-request"),
        (reserve(put_page(digest=bytes(33))), "bad-request"),
        (reserve(PutPage("/new", 1, b"", content_type="text/html\r\nX-Evil: 1")), "bad-request"),
        (reserve(PutPage("/new", 1, b"", content_type="x" * 256)), "bad-request"),
        (reserve(PutPage("/new", 1, b"", condition=-2)), "bad-request"),
        (reserve(PutPage("/new", 1, b"", condition=7)), "conflict"),
        (reserve(PutPage("/a", 1, b"", condition=0)), "conflict"),
        (reserve(put_page(), copies=-1), "bad-request"),
        (reserve(put_page(), copies=17), "bad-request"),
        (reserve(put_page(), copies=3), "too-few-servers"),
        (reserve(put_page(), epoch=0), "stale"),
        (reserve(put_page(), epoch=2), "stale"),
        (reserve(put_page(), epoch=1 << 28), "bad-request"),
        (reserve(put_page(), deadline_s=math.nan), "bad-request"),
        (reserve(put_page(), deadline_s=math.inf), "bad-request"),
        (reserve(put_page(), deadline_s=-1.0), "bad-request"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_invalid_reserve_or_relay_is_refused_with_its_error_code(
    to_clients: Line, batch: Reserve, code: str
) -> None:
    assert to_clients.refusal(batch) == code


def test_balancer_handles_maximum_field_values(to_clients: Line) -> None:
    located = to_clients.ask(Locate(["/a"], U64_MAX, [65_535] * 64))
    assert len(located.pages[0][4]) == 2
    assert to_clients.ask(Await(random.randbytes(16), U64_MAX, 86_400.0)).state == "never"
    conditions = [RemovePage("/none", U64_MAX)]
    assert to_clients.ask(Remove(random.randbytes(16), 1, conditions, 0.0)).state == "conflict"
    assert to_clients.ask(List("", "\U0010ffff", 1)).records == []


def test_aborted_batch_id_cannot_be_reserved(to_clients: Line) -> None:
    placed = reserve(put_page())
    assert to_clients.ask(Abort(placed.batch)).state == "never"
    assert to_clients.refusal(placed) == "never"


def test_uncommitted_batch_expires_at_its_deadline(cluster: NodeCluster) -> None:
    placed = reserve(put_page(), deadline_s=0.0)
    with Wire() as wire:
        assert isinstance(wire.ask(cluster.endpoint, placed), Reserved)
        assert wire.ask(cluster.endpoint, Await(placed.batch, U64_MAX, AT_ONCE_S)).state == "never"


def test_errors_about_the_longest_names_can_be_read(to_clients: Line, to_pages: Line) -> None:
    names = [f"/{n}{'x' * 1022}" for n in range(3)]
    error = to_clients.ask(reserve(*(PutPage(name, 1, b"", condition=7) for name in names)))
    assert (error.code, error.names) == ("conflict", names)
    assert to_pages.refusal(Read(names[0], 1, 0, 1)) == "not-held"
