"""The list of a site's releases, and their stored format."""

import msgspec
import pytest
from blake3 import blake3

from dws.errors import IntegrityError, Refused
from dws.protocol import releases
from dws.protocol.releases import File, Release, SiteState


def after(story: str, keep: int = 10, grace_s: float = 0.0, step_s: float = 1.0) -> SiteState:
    """A letter deploys those files, with ? as a preview; a number is released; < rolls back."""
    state = SiteState(keep=keep, grace_s=grace_s)
    for index, word in enumerate(story.split()):
        now = 1000 + index * step_s
        if word[0] == "<":
            state = state.rolled_back(int(word[1:]) if word[1:] else None, now)
        elif word.isdigit():
            state = state.showing(int(word), now)
        else:
            state = state.deployed(Release(0, word[0].encode(), str(index), now), now, is_preview="?" in word)
    return releases.read_state(releases.pack_state(state))


@pytest.mark.parametrize("step_s", [1, -1], ids=["in time", "by clocks that differ"])
@pytest.mark.parametrize(
    ("story", "shown", "kept"),
    [
        ("a?", 0, [1]),
        ("a a", 1, [1]),
        ("a b c d", 4, [2, 3, 4]),
        ("a b c < <", 1, [1, 2, 3]),
        ("a b < c <", 1, [1, 2, 3]),
        ("a b? c <", 1, [1, 2, 3]),
        ("a b? c 2 2 <", 3, [1, 2, 3]),
        ("a b c <1 d", 4, [1, 3, 4]),
        ("a b c? d? e? f? <", 1, [1, 2, 4, 5, 6]),
    ],
)
def test_deploys_and_rollbacks_determine_the_active_and_kept_releases(
    story: str, shown: int, kept: list[int], step_s: float
) -> None:
    state = after(story, keep=3, step_s=step_s)
    assert (state.shown, [each.number for each in state.kept]) == (shown, kept)


@pytest.mark.parametrize(
    ("story", "why"),
    [("a <", "no previous"), ("a b? <2", "preview"), ("a b <", "releases: 2"), ("a 7", "releases: 1")],
)
def test_switch_to_an_unavailable_release_is_refused_with_the_cause(story: str, why: str) -> None:
    with pytest.raises(Refused, match=why):
        after(story, keep=1, grace_s=60)


def test_retired_releases_stay_for_the_grace_period_up_to_a_count_limit() -> None:
    assert after("a b c d e", keep=1, grace_s=2).manifests == {b"c", b"d", b"e"}
    assert len(after("a b " * 60, keep=1, grace_s=999).releases) == 1 + releases.RETIRED_MAX


def test_shortened_grace_period_applies_to_earlier_releases() -> None:
    state = after("a b c", grace_s=60)
    assert [len(state.graces_cut(grace_s, 1010).in_grace(1009)) for grace_s in (0, 5)] == [0, 2]


def test_retried_deploy_does_not_undo_a_rollback() -> None:
    state = after("a b <")
    assert state.deployed(state.releases[1], 2000) == state


@pytest.mark.parametrize(
    ("keep", "grace_s", "kept"),
    [(9, 0, [1, 2, 3]), (1, 60, [1, 3]), (1, 0, [3, 4])],
    ids=["kept", "retired", "gone"],
)
def test_restore_activates_the_saved_release_and_can_be_rolled_back(
    keep: int, grace_s: float, kept: list[int]
) -> None:
    saved = after("a")
    state = after("a b c", keep, grace_s).restored(saved, 2000)
    assert (state.current.manifest, [each.number for each in state.kept]) == (b"a", kept)
    assert state.restored(saved, 3000) == state
    assert state.rolled_back(None, 3000).shown == 3


def test_changed_file_rewrites_only_one_manifest_part() -> None:
    files = {f"/{number}.html": File(bytes(32), number) for number in range(1000)}
    _, before = releases.pack_manifest(files)
    digest, blobs = releases.pack_manifest(files | {"/7.html": File(bytes(32), 0)})
    part = releases.read_manifest(blobs[digest]).part_of("/7.html")
    assert (len(blobs), blobs.keys() - before.keys()) == (9, {digest, part})
    assert releases.read_part(blobs[part])["/7.html"].size == 0


def test_release_format_1_encoding_is_stable() -> None:
    part = b"\x81\xa2/a\x92\xc4\x20" + bytes(32) + b"\x05"
    manifest = b"\x81\xa5parts\x91\xc4\x20" + blake3(part).digest()
    assert list(releases.pack_manifest({"/a": File(bytes(32), 5)})[1].values()) == [manifest, part]
    parts = tuple(bytes([each]) for each in range(256))
    assert releases.ReleaseManifest(parts).part_of("123456789") == b"\x26"
    release = {
        "number": 2, "manifest": b"m", "secret": "s", "made_at": 1.0, "by": "al", "files": 3, "size_bytes": 4,
        "shown_at": 5.0, "grace_until": 6.0, "previous": 1, "is_retired": True,
    }  # fmt: skip
    state = {"format": 1, "releases": [release], "shown": 2, "last_number": 2, "keep": 7, "grace_s": 8.0}
    stored = msgspec.msgpack.encode(state | {"replaced_version": 9})
    assert releases.pack_state(releases.read_state(stored)) == stored


def test_unsupported_or_corrupt_site_state_raises_an_error() -> None:
    with pytest.raises(Refused, match="format 2"):
        releases.read_state(msgspec.msgpack.encode({"format": 2, "releases": "others"}))
    with pytest.raises(IntegrityError):
        releases.read_state(b"\x80")
