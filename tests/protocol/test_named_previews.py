"""Named previews in a site's release list."""

import pytest

from dws.errors import Refused
from dws.protocol.releases import NAMED_PREVIEWS_MAX, Release, SiteState, pack_state, preview_path, read_state


def deployed(state: SiteState, name: str = "", *, is_preview: bool = True) -> SiteState:
    unique = str(state.last_number)
    release = Release(0, unique.encode(), f"secret{unique}", 0, preview_name=name)
    return read_state(pack_state(state.deployed(release, 1, is_preview=is_preview)))


def token(state: SiteState, name: str) -> str:
    return preview_path("", state.named(name)).rpartition("/")[2]


@pytest.mark.parametrize(("is_activated", "numbers"), [(False, [2]), (True, [1, 2])])
def test_named_preview_keeps_its_token_when_redeployed(is_activated: bool, numbers: list[int]) -> None:
    first = deployed(SiteState(), "feature/x")
    second = deployed(first.showing(1, 1) if is_activated else first, "feature/x")
    assert [each.number for each in second.releases] == numbers
    assert second.with_secret(token(first, "feature/x")).number == 2
    assert token(second, "feature/x") == token(first, "feature/x")


def test_a_retried_deploy_adds_nothing() -> None:
    state = deployed(deployed(SiteState(), "a"), "a")
    assert state.deployed(Release(0, b"1", "secret1", 0, preview_name="a"), 1, is_preview=True) == state


def test_named_previews_are_exempt_from_keep_but_have_their_own_limit() -> None:
    state = SiteState(keep=1)
    for number in range(NAMED_PREVIEWS_MAX):
        state = deployed(deployed(state, f"branch-{number}"))
    assert len(deployed(state, "branch-0").releases) == NAMED_PREVIEWS_MAX + 1
    with pytest.raises(Refused, match="too many named previews"):
        deployed(state, "another")


def test_only_previews_can_be_removed() -> None:
    state = deployed(deployed(SiteState(), is_preview=False), "a")
    assert state.without_preview(2).with_secret(token(state, "a")) is None
    activated = state.showing(2, 2).without_preview(2)
    assert (activated.current.number, activated.named("a")) == (2, None)
    with pytest.raises(Refused, match="not a preview"):
        state.without_preview(1)


def test_an_empty_secret_matches_no_release() -> None:
    assert deployed(SiteState()).with_secret("") is None
