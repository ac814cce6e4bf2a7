"""Reports to the balancer, of strangers and of a web server that it knows, which cannot be true."""

from dws.protocol.messages import Change, CopyFailed, Dropped, Pong, ServerRef, Stored
from tests.cluster.bad_input.line import BATCH, PAGES, U64_MAX, Line, record


def test_reports_from_an_unknown_server_are_refused(to_servers: Line) -> None:
    change = Change(1, [record("/a", 1)], [Dropped("/a", 1)])
    for incarnation in (0, 1, U64_MAX):
        assert to_servers.refusal(Stored(incarnation, [change])) == "refused"
        assert to_servers.refusal(CopyFailed(incarnation, BATCH, U64_MAX, "no")) == "refused"


def test_out_of_sequence_change_reports_are_ignored(to_servers: Line, web_1: ServerRef) -> None:
    now = to_servers.ask(Stored(web_1.incarnation, []))
    gone = [Dropped(name, 1) for name in PAGES]
    for number in (0, 1, now.number, now.number + 2, U64_MAX):
        assert to_servers.ask(Stored(web_1.incarnation, [Change(number, [], gone)])) == now


def test_failure_report_for_an_unknown_copy_job_is_acknowledged(to_servers: Line, web_1: ServerRef) -> None:
    assert isinstance(to_servers.ask(CopyFailed(web_1.incarnation, BATCH, U64_MAX, "x" * 1024)), Pong)
