"""Who says hello in vain is told to whoever asks for the status."""

from dws.protocol.limits import REFUSED_MAX
from dws.protocol.messages import Error, RefusedServer, Status
from tests.balancer.desk import Desk


def refused(desk: Desk) -> list[RefusedServer]:
    told: list[RefusedServer] = desk.get(Status()).refused
    return told


def test_status_lists_a_refused_server_until_it_joins_or_times_out() -> None:
    desk = Desk("web-1", "web-2")
    figure = desk.figures["web-2"]
    answer = desk.report(figure.hello(cluster=b"another cluster."))
    assert isinstance(answer, Error)
    (told,) = refused(desk)
    assert (told.name, told.code, told.text) == ("web-2", "wrong-cluster", answer.text)
    desk.hello(figure)
    assert not refused(desk)
    desk.report(figure.hello(cluster=b"another cluster."))
    desk.wait(40.0)
    assert not refused(desk)


def test_refused_server_list_is_bounded_and_newest_first() -> None:
    desk = Desk("web-1")
    hello = desk.figures["web-1"].hello
    for number in range(REFUSED_MAX + 5):
        desk.report(hello(server=number.to_bytes(16, "big"), name=f"new-{number}", pages=number, cluster=b""))
    told = refused(desk)
    assert len(told) == REFUSED_MAX
    assert (told[0].name, told[0].pages) == (f"new-{REFUSED_MAX + 4}", REFUSED_MAX + 4), "the latest first"
