import random
import tracemalloc

import msgspec
import pytest

from dws.host.link.messages import REPLY_MAX_BYTES
from dws.logs.entries import Batch, Counts
from dws.logs.query import LIMIT_MAX, Query
from dws.logs.reading import BUFFER_BYTES, LogBuffer, LogRequest, merged
from dws.logs.redaction import request_entry
from tests.logs.samples import request, warning

EVERYTHING = Query(has_routine=True, limit=LIMIT_MAX)


@pytest.mark.parametrize("status", [404, 403, 200])
def test_flood_from_strangers_displaces_no_error_of_an_application(status):
    buffer = LogBuffer("a", 100_000)
    errors = [request(1, key="app"), request(2, 502), request(3, 404, key="app"), request(4, bucket="b")]
    errors.append(warning(4.5))
    buffer.add(Batch(errors))
    buffer.add(Batch([request(5 + n, status, path=f"/{n}") for n in range(5000)]))
    kept = buffer.read(EVERYTHING).entries
    assert kept[:5] == errors and kept[-1].path == "/4999" and len(kept) < 200


@pytest.mark.parametrize("status", [200, 503])
def test_invented_buckets_displace_no_error_of_an_application(status):
    buffer, errors = LogBuffer("a", 100_000), [request(n, key="app") for n in range(40)]
    buffer.add(Batch(errors))
    buffer.add(Batch([request(50 + n, status, bucket=f"b{n}") for n in range(2000)]))
    assert buffer.read(Query(key="app")).entries == errors


def test_scan_of_many_sites_leaves_half_of_the_memory_to_other_entries():
    buffer, errors = LogBuffer("a", 100_000), [request(n, key="app") for n in range(40)]
    buffer.add(Batch(errors))
    buffer.add(Batch([request(50 + n, 404, site=f"/{n % 100}/") for n in range(2000)]))
    assert buffer.read(Query(key="app")).entries == errors


@pytest.mark.parametrize(("status", "key"), [(404, ""), (401, ""), (404, "app")])
def test_noise_leaves_half_of_a_page_to_other_entries(status, key):
    buffer = LogBuffer("a")
    buffer.add(Batch([request(n, key="app") if n < 20 else request(n, status, key=key) for n in range(100)]))
    assert [it.at for it in buffer.read(Query(limit=10)).entries] == [15, 16, 17, 18, 19, 95, 96, 97, 98, 99]
    assert len(buffer.read(Query(limit=70)).entries) == 70


@pytest.mark.parametrize("text", ["a", "\\", "語", "😀"])
def test_largest_entries_fit_into_the_memory_limit_and_into_one_reply(text):
    long = text * 2000
    encoded = msgspec.json.encode(request_entry(1.0, *[long] * 8, 403, long, long))
    tracemalloc.start()
    try:
        buffer = LogBuffer("a")
        for _ in range(1600):
            buffer.add(msgspec.json.decode(b'{"entries": [%b]}' % encoded, type=Batch))
        assert BUFFER_BYTES / 2 < tracemalloc.get_traced_memory()[0] <= BUFFER_BYTES
    finally:
        tracemalloc.stop()
    assert len(msgspec.json.encode(buffer.read(EVERYTHING))) < REPLY_MAX_BYTES


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.parametrize("has_routine", [False, True])
def test_follower_gets_each_entry_once_or_is_told_that_it_missed_it(seed, has_routine):
    rng, query = random.Random(seed), Query(has_routine=has_routine, limit=30)
    buffers = {host: LogBuffer(host, 40_000) for host in ("one", "two")}
    positions, seen, missed, sent = {}, [], 0, 0
    for step in range(61):
        statuses = rng.choices([200, 403, 404], k=rng.choice([0, 1, 5, 80]))
        entries = [request(100 * step + n, status) for n, status in enumerate(statuses)]
        omitted = Counts(rng.randrange(2), rng.randrange(3))
        rng.choice(list(buffers.values())).add(Batch(entries, omitted))
        sent += sum(map(query.matches, entries)) + omitted.notable + omitted.routine * has_routine
        down = {} if step == 60 else {host: "down" for host in buffers if rng.random() < 0.4}
        wanted = LogRequest(query, positions)
        up = {it: buffers[it].read(query, wanted.position_of(it)) for it in buffers if it not in down}
        page = merged(wanted, up, down)
        positions, seen, missed = page.positions, seen + page.entries, missed + page.missed
        assert not page.restarted
    assert missed and len(set(seen)) == len(seen) == sent - missed


def test_follower_is_told_of_a_restart_and_gets_the_new_entries():
    old, new = LogBuffer("old"), LogBuffer("new")
    old.add(Batch([request(1), request(2)], Counts(5)))
    first = merged(LogRequest(EVERYTHING), {"one": old.read(EVERYTHING)}, {})
    new.add(Batch([request(3)]))
    wanted = LogRequest(EVERYTHING, first.positions)
    page = merged(wanted, {"one": new.read(EVERYTHING, wanted.position_of("one"))}, {})
    assert (first.missed, page.missed, page.restarted, page.entries) == (0, 0, ["one"], [request(3)])
