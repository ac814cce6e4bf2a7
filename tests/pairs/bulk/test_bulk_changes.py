"""Bulk changes that are killed, abandoned or run together lose and expose nothing, and can be finished."""

from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random

import pytest

from dws import LockSettings
from dws.bulk.claim import OWNED_S
from dws.cli import exits
from tests.pairs.bulk import scenes
from tests.pairs.bulk.child import Event
from tests.pairs.bulk.paced import PacedChange, continuation, reported_change
from tests.pairs.bulk.scenes import CHANGES, Scene
from tests.support.launcher.launch import Cluster

pytestmark = pytest.mark.slow

#: The options of a change that keeps its claim while it waits.
RENEWING = {"owned_s": OWNED_S, "renew_s": 0.1}


@pytest.fixture
def cluster(shared_cluster: Cluster) -> Iterator[Cluster]:
    yield shared_cluster
    for change in shared_cluster.admin.bulk_changes():
        shared_cluster.admin.abandon_bulk_change(change.id)


def run_to_the_end(scene: Scene) -> tuple[int, dict[str, object]]:
    """Check the invariants after each write. Return the number of writes, and the result."""
    with PacedChange(scene.cluster, scene.command) as change:
        change.finish(scene.check)
    return change.writes, scene.result()


def kill_and_continue(scene: Scene, writes: int) -> dict[str, object]:
    print(f"{scene.command} is killed after {writes} writes")
    with PacedChange(scene.cluster, scene.command) as change:
        change.advance(writes)
        assert change.event, f"the change has ended too early: {change.output}"
    scene.check()
    scene.command = continuation(reported_change(scene.cluster), scene.command)
    return run_to_the_end(scene)[1]


@pytest.mark.parametrize("prepare", CHANGES)
def test_killed_change_ends_like_an_uninterrupted_one(cluster: Cluster, prepare: Callable, seed: int) -> None:
    writes, expected = run_to_the_end(Scene(cluster, prepare))
    killed_after = Random(f"{seed} {prepare.__name__}").randrange(writes)
    assert kill_and_continue(Scene(cluster, prepare), killed_after) == expected


@pytest.mark.parametrize("is_paced", [False, True])
def test_restore_makes_a_kept_version_current_again(cluster: Cluster, tmp_path: Path, is_paced: bool) -> None:
    cluster.admin.set_bucket(bucket := cluster.bucket(), object_lock=LockSettings())
    cluster.admin.put({(name := f"/{bucket}/a"): b"first"})
    cluster.command("backup", tmp_path / "backup")
    cluster.admin.put({name: b"second"})
    arguments = "restore", tmp_path / "backup", f"/{bucket}/", "--overwrite"
    if is_paced:
        with PacedChange(cluster, ("dws", *arguments)) as change:
            change.finish()
    else:
        cluster.command(*arguments)
    assert cluster.admin.get(name) == b"first"


@pytest.mark.release
@pytest.mark.timeout(900)
@pytest.mark.parametrize("prepare", CHANGES)
def test_change_can_be_killed_before_every_write(cluster: Cluster, prepare: Callable) -> None:
    writes, expected = run_to_the_end(Scene(cluster, prepare))
    for killed_after in range(writes):
        assert kill_and_continue(Scene(cluster, prepare), killed_after) == expected


def test_repeated_command_waits_for_the_claim_of_its_killed_run(cluster: Cluster) -> None:
    scene = Scene(cluster, scenes.move)
    with PacedChange(cluster, scene.command, owned_s=1) as change:
        change.advance(4)
    cluster.command(*scene.command[1:])
    scene.result()


def test_changes_to_different_pages_run_together(cluster: Cluster, seed: int) -> None:
    random = Random(seed)
    # Two restores would both read the newest backup, which has only one of the sites.
    one, other = Scene(cluster, random.choice(CHANGES)), Scene(cluster, scenes.move)
    with (
        PacedChange(cluster, one.command, **RENEWING) as first,
        PacedChange(cluster, other.command, **RENEWING) as second,
    ):
        assert [it.is_running for it in cluster.admin.bulk_changes()] == [True, True]
        while Event.WRITE in (first.event, second.event):
            random.choice((first, second)).advance(1)
        first.finish()
        assert [it.kind for it in cluster.admin.bulk_changes()] == ["mv"]
        second.finish()
    one.result()
    other.result()


def test_overlapping_change_is_refused_before_it_writes(cluster: Cluster, seed: int) -> None:
    scene = Scene(cluster, Random(seed).choice(CHANGES))
    with PacedChange(cluster, scene.command, **RENEWING) as first:
        first.advance(2)
        [running] = cluster.admin.bulk_changes()
        for command in (scene.command, ("dws", "bucket", "rm", "-r", scene.bucket)):
            with PacedChange(cluster, command, **RENEWING) as second:
                assert not second.event, f"{command} has started too"
                second.finish(exit_codes=[exits.CONFLICT if command[0] == "dws" else 1])
            assert f"dws bulk abandon {running.id}" in second.output
        first.finish(scene.check)
    scene.result()


def test_abandoned_change_stops_and_frees_its_pages(cluster: Cluster, seed: int) -> None:
    scene = Scene(cluster, Random(seed).choice((scenes.restore, scenes.undo, scenes.move, scenes.mirror)))
    with PacedChange(cluster, scene.command, **RENEWING) as change:
        change.advance(1)
        [running] = cluster.admin.bulk_changes()
        cluster.command("bulk", "abandon", running.id)
        assert change.next_event() == Event.CLAIM_LOST
        change.finish(scene.check, [exits.CONFLICT])
    assert "abandoned" in change.output and scene.files() != scene.after
    assert not cluster.admin.bulk_changes()
    cluster.command("bucket", "rm", "-r", "--yes", scene.bucket)
    assert not scene.files()


@pytest.mark.parametrize("path", ["a/0.txt", "b/0.txt", "_headers", "_redirects"])
def test_move_cannot_separate_a_file_from_its_guard(cluster: Cluster, path: str) -> None:
    scene = Scene(cluster, scenes.remove_folder)
    result = cluster.command("mv", f"{scene.site}/{path}", f"{scene.folder}open.txt", check=False)
    assert result.exit_code and "--allow-public" in result.output
    assert scene.files() == scene.before
