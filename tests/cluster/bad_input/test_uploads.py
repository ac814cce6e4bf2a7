"""Uploads to a web server that cannot be: parts, sizes, digests and names of Stage and Commit."""

from collections.abc import Iterator
from typing import Any

import pytest
from blake3 import blake3

from dws.protocol.limits import CHUNK_BYTES, KIB
from dws.protocol.messages import (
    Await,
    Commit,
    CommitPage,
    ServerRef,
    Stage,
    Staged,
    StagePart,
    Unstage,
    Unstaged,
)
from dws.protocol.names import make_version
from tests.cluster.bad_input.line import BAD_NAMES, BATCH, U64_MAX, Line, put_page, reserve
from tests.support.launcher.launch import NodeCluster
from tests.support.launcher.wire import Wire


class TestUploads:
    """Stage and Commit that cannot be. VERSION is of the running epoch, and placed by nobody."""

    VERSION = make_version(1, 1 << 30)

    def stage(self, web_1: ServerRef, *parts: tuple[int, int, int], **fields: int) -> Stage:
        said = {"version": self.VERSION, "incarnation": web_1.incarnation} | fields
        return Stage(BATCH, said["version"], said["incarnation"], [StagePart(*part) for part in parts])

    def commit(self, web_1: ServerRef, page: CommitPage, **fields: int) -> Commit:
        said = {"version": self.VERSION, "incarnation": web_1.incarnation} | fields
        return Commit(BATCH, said["version"], said["incarnation"], [page])

    @pytest.fixture(autouse=True)
    def nothing_stays_staged(self, to_pages: Line) -> Iterator[None]:
        yield
        assert isinstance(to_pages.ask(Unstage(BATCH)), Unstaged)

    @pytest.mark.parametrize(
        ("parts", "size"),
        [
            ([(0, 0, 1)], 0),
            ([(0, 0, 1)], 2),
            ([(0, 0, U64_MAX)], 1),
            ([(0, CHUNK_BYTES - 1, 2)], 2),
            ([(0, CHUNK_BYTES, 0)], 0),
            ([(0, 0, CHUNK_BYTES + 1)], CHUNK_BYTES + 1),
            ([], 1),
        ],
        ids=str,
    )
    def test_parts_that_do_not_fit_are_refused(
        self, to_pages: Line, web_1: ServerRef, parts: list[tuple[int, int, int]], size: int
    ) -> None:
        assert to_pages.refusal(self.stage(web_1, *parts), bytes(size)) == "bad-request"

    def test_bytes_past_the_largest_page_are_refused(self, to_pages: Line, web_1: ServerRef) -> None:
        assert to_pages.refusal(self.stage(web_1, (0, 64 << 30, 1)), b"x") == "over-bound"

    def test_a_stage_without_its_data_frame_is_refused(self, to_pages: Line, web_1: ServerRef) -> None:
        assert to_pages.refusal(self.stage(web_1, (0, 0, 1))) == "bad-request"

    def test_stage_beyond_the_staged_data_returns_the_resume_offset(
        self, to_pages: Line, web_1: ServerRef
    ) -> None:
        assert to_pages.ask(self.stage(web_1, (3, 63 << 30, 1)), b"x") == Staged(3, 0)
        assert to_pages.ask(self.stage(web_1)) == Staged(0, 0)

    @pytest.mark.parametrize("fields", [{"incarnation": 1}, {"version": 5}, {"version": U64_MAX}], ids=str)
    def test_another_epoch_or_incarnation_is_refused(
        self, to_pages: Line, web_1: ServerRef, fields: dict[str, int]
    ) -> None:
        assert to_pages.refusal(self.stage(web_1, (0, 0, 1), **fields), b"x") == "stale"
        page = CommitPage(0, "/new", 1, blake3(b"x").digest(), "", 0.0)
        assert to_pages.refusal(self.commit(web_1, page, **fields)) == "stale"

    def test_one_batch_id_is_staged_under_one_version(self, to_pages: Line, web_1: ServerRef) -> None:
        assert to_pages.ask(self.stage(web_1, (0, 0, 1)), b"x") == Staged(0, 1)
        other = self.stage(web_1, (0, 0, 1), version=self.VERSION + 1)
        assert to_pages.refusal(other, b"y") == "bad-request"

    def test_a_batch_over_its_bound_is_refused(self, to_pages: Line, web_1: ServerRef) -> None:
        bodies = bytes(16 * 256 * KIB)
        for first in range(0, 256, 16):
            parts = [(page, 0, 256 * KIB) for page in range(first, first + 16)]
            assert to_pages.ask(self.stage(web_1, *parts), bodies) == Staged(first + 15, 256 * KIB)
        assert to_pages.refusal(self.stage(web_1, (256, 0, 1)), b"x") == "over-bound"

    def test_commit_of_an_unstaged_batch_is_refused(self, to_pages: Line, web_1: ServerRef) -> None:
        page = CommitPage(0, "/new", 1, blake3(b"x").digest(), "", 0.0)
        assert to_pages.refusal(self.commit(web_1, page)) == "not-held"

    @pytest.mark.parametrize(
        ("page", "code"),
        [
            (CommitPage(1, "/new", 1, blake3(b"x").digest(), "", 0.0), "not-held"),
            (CommitPage(0, "/new", 2, blake3(b"x").digest(), "", 0.0), "not-held"),
            (CommitPage(0, "/new", 1, bytes(32), "", 0.0), "integrity"),
            (CommitPage(0, "/" + "x" * 1023, 1, bytes(32), "", 0.0), "integrity"),
            (CommitPage(0, "/new", 1, blake3(b"x").digest(), "a\r\nb: c", 0.0), "bad-request"),
            *(
                (CommitPage(0, name, 1, blake3(b"x").digest(), "", 0.0), "bad-name")
                for name in BAD_NAMES
                if len(name) <= 1024
            ),
        ],
        ids=lambda value: value if isinstance(value, str) else "",
    )
    def test_commit_with_invalid_or_mismatched_metadata_is_refused(
        self, to_pages: Line, web_1: ServerRef, page: CommitPage, code: str
    ) -> None:
        assert to_pages.ask(self.stage(web_1, (0, 0, 1)), b"x") == Staged(0, 1)
        assert to_pages.refusal(self.commit(web_1, page)) == code


def test_refused_stage_leaves_no_partial_data(cluster: NodeCluster, to_clients: Line) -> None:
    """A good part before the bad one is not half there: the batch is stored when it is staged again."""
    bodies = [b"f" * 300 * KIB, b"m" * 10]
    placed = reserve(*(put_page(f"/again/{n}", len(body)) for n, body in enumerate(bodies)), copies=1)
    reserved = to_clients.ask(placed)
    primary = reserved.primary
    with Wire() as wire:

        def stage(*parts: StagePart) -> Any:
            request = Stage(placed.batch, reserved.version, primary.incarnation, list(parts))
            return wire.ask(primary.endpoint, request, b"".join(bodies))

        good = StagePart(0, 0, len(bodies[0]))
        bad = StagePart(1, CHUNK_BYTES - 5, len(bodies[1]))
        assert stage(good, bad).code == "bad-request"
        assert stage(good, StagePart(1, 0, len(bodies[1]))) == Staged(1, len(bodies[1]))
        pages = [
            CommitPage(n, f"/again/{n}", len(body), blake3(body).digest(), "", 0.0)
            for n, body in enumerate(bodies)
        ]
        wire.ask(primary.endpoint, Commit(placed.batch, reserved.version, primary.incarnation, pages))
        assert wire.ask(cluster.endpoint, Await(placed.batch, 1, 5.0)).state == "visible"
    with cluster.client() as client:
        assert client.get_many(["/again/0", "/again/1"]) == {"/again/0": bodies[0], "/again/1": bodies[1]}
