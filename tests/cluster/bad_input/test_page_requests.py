"""What a web server may be asked of its pages, with versions, offsets, bounds and lives that cannot be."""

from dws.protocol.messages import NOT_HELD, Digests, Fetch, Manifest, Read, ReadData, ServerRef, Sums
from tests.cluster.bad_input.line import PAGES, U64_MAX, Line
from tests.support.launcher.launch import NodeCluster


def test_web_server_replies_not_held_for_missing_pages(to_pages: Line) -> None:
    assert to_pages.ask(Fetch([("/a", 1), ("no name", U64_MAX)])).sizes == [NOT_HELD, NOT_HELD]
    assert to_pages.refusal(Read("/a", U64_MAX, 0, 1)) == "not-held"
    assert to_pages.refusal(Digests("/a", 0)) == "not-held"


def test_reading_past_the_end_gives_nothing(cluster: NodeCluster, to_pages: Line) -> None:
    with cluster.client() as client:
        versions = {stat.record.name: stat.record.version for stat in client.stat(list(PAGES)) if stat}
    for name, version in versions.items():
        size = len(PAGES[name])
        for offset in (size, size + 1, 64 << 30):
            assert to_pages.ask(Read(name, version, offset, U64_MAX)) == ReadData(offset, 0)
        assert to_pages.ask(Read(name, version, size - 1, U64_MAX)) == ReadData(size - 1, 1)
        assert to_pages.ask(Read(name, version, 0, 0)) == ReadData(0, 0)


def test_a_manifest_is_read_from_any_cursor(to_pages: Line, web_1: ServerRef) -> None:
    for after in (b"", b"\0", b"\xff" * 24, bytes(24)):
        for bucket in (0, 255):
            assert to_pages.ask(Manifest(web_1.incarnation, bucket, after, 2000)).after == b""


def test_request_for_another_incarnation_is_refused_as_stale(to_pages: Line, web_1: ServerRef) -> None:
    for incarnation in (0, web_1.incarnation + 1, U64_MAX):
        assert to_pages.refusal(Sums(incarnation)) == "stale"
        assert to_pages.refusal(Manifest(incarnation, 0, b"", 1)) == "stale"
