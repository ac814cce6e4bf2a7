"""A bucket whose history fills the disks is refused before other buckets are."""

import pytest

from dws.doctor.rules.space import is_filled_by_history
from dws.protocol.messages import Action, Revise, Status, Step
from dws.protocol.names import RELEASES_FOLDER
from tests.balancer.desk import batch_id
from tests.balancer.sized_desk import SizedDesk

PAGE = 20_000


@pytest.fixture
def desk():
    desk = SizedDesk({"a": 1_000_000, "b": 3_000_000})
    desk.keep_history()
    return desk


def rewrite_until_refused(desk, name):
    """Return the accepted versions."""
    versions = []
    while True:
        was_warned = is_filled_by_history(desk.get(Status()))
        if refusal := desk.upload(name, PAGE):
            assert was_warned and f"`dws history /{name.split('/')[1]}/ --purge" in refusal
            return versions
        versions.append(desk.version(name))


def revise(desk, *steps):
    request = Revise(batch_id(next(desk.numbers)), desk.epoch, [*steps], 30.0, desk.balancer.decisions.handed)
    assert desk.commit(request).state == "visible"


def test_largest_history_is_refused_first_and_nothing_is_dropped(desk):
    assert not any(desk.upload("/media/a", PAGE) for _ in range(3))
    versions = rewrite_until_refused(desk, "/logs/a")
    assert desk.get(Status()).kept_versions == len(versions) + 1
    assert desk.upload("/_dws/s3/parts/logs/upload/00001", PAGE)
    assert not desk.upload(f"/logs{RELEASES_FOLDER}blob", PAGE)
    assert rewrite_until_refused(desk, "/media/a")
    assert not desk.upload("/shop/a", PAGE)
    assert desk.get(Status()).refused_folders == ["logs", "media"]


def test_refused_bucket_can_remove_and_undo_and_a_purge_reopens_it_at_once(desk):
    first, *others = rewrite_until_refused(desk, "/logs/a")
    assert "history-full" in desk.findings()
    desk.remove(next(desk.numbers), "/logs/a")
    desk.fsync()
    assert not desk.version("/logs/a")
    revise(desk, Step(Action.RESTORE, "/logs/a", first))
    revise(desk, *(Step(Action.PURGE, "/logs/a", version) for version in others))
    assert "history-full" not in desk.findings()
    assert not desk.upload("/logs/a", PAGE)


def test_stream_of_unknown_size_cannot_keep_the_space_of_other_buckets(desk):
    assert not any(desk.upload("/logs/a", 10 * PAGE) for _ in range(4))
    assert "its history takes" in desk.upload("/logs/a", 7 * PAGE, known=False)
    desk.work(desk.config.garbage_s + 2)
    assert not desk.upload("/shop/a", 5 * PAGE)
