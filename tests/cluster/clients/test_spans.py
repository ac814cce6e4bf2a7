"""Puts of spans of stored pages, with real processes and files."""

from collections.abc import Callable
from random import Random

import pytest

import dws
from dws.protocol.limits import MIB, PAGE_MAX_BYTES, SPANS_MAX
from dws.sdk.inputs.arguments import check_pages
from tests.support.launcher.launch import NodeCluster


@pytest.mark.parametrize(
    ("source", "kind"),
    [
        ([], dws.OverBound),
        ([dws.Span("/a", 1, 0, 1)] * (SPANS_MAX + 1), dws.OverBound),
        ([dws.Span("/a", 1, 0, PAGE_MAX_BYTES)] * 2, dws.OverBound),
        (("/a", 1, 0, 1), TypeError),
        (dws.Span("/a", "1.1", 0, 1), TypeError),
        (dws.Span("a", 1, 0, 1), dws.BadName),
        (dws.Span("/a", 1, 0, -1), dws.BadRequest),
    ],
)
def test_invalid_spans_are_rejected_before_sending(source: object, kind: type[Exception]) -> None:
    with pytest.raises(kind):
        check_pages({"/new": source}, can_await=False)


@pytest.mark.slow
def test_copies_and_joined_pages_outlive_their_source_and_a_kill(
    cluster: Callable[..., NodeCluster],
) -> None:
    running, data = cluster(webservers=2), Random(1).randbytes(5 * MIB + 3)
    with running.client() as client:
        version = client.put({"/source": data}).version
        whole = dws.Span("/source", version, 0, len(data))
        client.put({"/copy": whole, "/joined": [dws.Span("/source", version, 5, 9), whole]})
        for name in running.webservers:
            assert sorted(file.stat().st_nlink for file in running.data(name).glob("pages/*/*")) == [1, 2, 2]
        client.remove(["/source"])
        with pytest.raises(dws.SourceChanged, match="/source does not exist"):
            client.put({"/late": whole})
    running.kill(*running.webservers)
    for name in running.webservers:
        running.wait_state(name, "dead")
    running.start(*running.webservers)
    running.wait_alive()
    running.check_all_stored({"/copy": data, "/joined": data[5:9] + data})
