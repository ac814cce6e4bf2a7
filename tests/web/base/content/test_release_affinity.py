"""Which release a request gets."""

import pytest

from dws.protocol.releases import Release, SiteState
from dws.web.base.content.release_affinity import (
    Visitor,
    cookie_for,
    earlier_cookie,
    releases_for,
    set_cookie,
    visitor_of,
)
from dws.web.server.request_fields import known_fields

PAGE, PART = {"accept": "text/html,*/*"}, {"referer": "http://h/"}


def state_after(deploys: int) -> SiteState:
    """1 is the ordinary pages, and 4 a preview. Release n is shown at 10 n."""
    state = SiteState(grace_s=100)
    for number in range(1, 5):
        state = state.adding(Release(0, b"m" * (number - 1), f"secret{number}", 0))
        if number <= deploys:
            state = state.showing(number, 10 * number)
    return state


def with_cookie(header: str) -> dict[str, str]:
    return {"cookie": f"other=1; {header.partition(';')[0]}"}


STATE = state_after(3)
OF_2 = with_cookie(cookie_for(visitor_of(known_fields(PAGE)), "/", "/s", "", STATE.releases[1]))


@pytest.mark.parametrize(
    ("fields", "path", "now", "expected"),
    [
        (PAGE | OF_2, "/a.pdf", 31, [3]),
        (OF_2, "/about", 31, [3]),
        (OF_2 | {"sec-fetch-dest": "serviceworker"}, "/sw.js", 31, [3]),
        (OF_2, "/a.js", 31, [2, 3]),
        (PART | OF_2, "/data", 125, [2, 3]),
        (PART | OF_2, "/a.js", 130, [3]),
        (PAGE | OF_2 | {"sec-fetch-dest": "iframe"}, "/a.html", 31, [2, 3]),
        (PART, "/a.js", 31, [3, 2, 1]),
        (PART, "/a.html", 31, [3]),
        (PAGE | with_cookie(set_cookie("/s", "", "secret4")), "/", 31, [4]),
        (PAGE | with_cookie(set_cookie("/s", "", "secret2")), "/", 31, [3]),
        (PAGE | with_cookie(set_cookie("/other", "", "secret4")), "/", 31, [3]),
        (PART | with_cookie(set_cookie("/s", "", "4")), "/a.js", 200, [3]),
    ],
)
def test_release_order_depends_on_request_type_cookie_and_grace_period(
    fields: dict[str, str], path: str, now: float, expected: list[int]
) -> None:
    releases = releases_for(visitor_of(known_fields(fields)), path, "/s", STATE, now)
    assert list(dict.fromkeys(each.number for each in releases)) == expected


FORGED = PART | {"sec-fetch-dest": "image", "accept": "image/*"}
HAD_2 = with_cookie(earlier_cookie(visitor_of(known_fields(OF_2)), "/", "/s", "", STATE))
HASHED = "/assets/index-B0nP39Vb"


@pytest.mark.parametrize(
    ("fields", "path", "after_deploy", "after_rollback"),
    [
        ({}, "/customers.csv", False, False),
        ({}, "/config.js", False, False),
        ({}, f"{HASHED}.js", True, False),
        (PART, "/plain.css", True, False),
        (PART, "/game.wasm.br", True, False),
        (FORGED, "/customers.csv", False, False),
        (FORGED, "/pay.pdf", False, False),
        (FORGED, "/passport.JPG", False, False),
        (FORGED, f"{HASHED}.png", False, False),
        (FORGED | with_cookie(set_cookie("/s", "", "2")), "/a.png", False, False),
        (PART | OF_2, "/plain.js", True, True),
        (PART | OF_2, "/photo.JPG", True, True),
        (PART | HAD_2, "/a.csv", True, False),
        (PAGE | OF_2, "/a.png", False, False),
    ],
)
def test_replaced_release_serves_only_what_an_open_page_needs(fields, path, after_deploy, after_rollback):
    rolled_back = state_after(2).rolled_back(None, 30)
    states = STATE, rolled_back, rolled_back.showing(3, 40)
    found = (releases_for(visitor_of(known_fields(fields)), path, "/s", it, 50) for it in states)
    is_served = [any(release.number == 2 for release in it) for it in found]
    assert is_served == [after_deploy, after_rollback, after_rollback]


def test_tab_keeps_its_images_after_another_tab_has_opened_the_new_release():
    returning = visitor_of(known_fields(PAGE | OF_2))
    cookies = (
        cookie_for(returning, "/", "/s", "", STATE.current),
        earlier_cookie(returning, "/", "/s", "", STATE),
    )
    jar = {"cookie": "; ".join(it.partition(";")[0] for it in cookies)}
    releases = releases_for(visitor_of(known_fields(PART | jar)), "/a.png", "/s", STATE, 50)
    assert [it.number for it in releases] == [3, 2]
    assert not earlier_cookie(visitor_of(known_fields(PAGE | jar)), "/", "/s", "", STATE)


def test_first_deploy_leaves_no_moment_in_which_a_removed_document_is_served():
    releases = releases_for(visitor_of(known_fields(FORGED)), "/customers.csv", "/s", state_after(2), 21)
    assert [it.number for it in releases] == [2]


@pytest.mark.parametrize(("fields", "now", "expected"), [(PART, 21, 1), (PART, 26, 2), ({}, 21, 2)])
def test_assets_come_from_the_old_pages_briefly_after_the_first_deploy(
    fields: dict[str, str], now: float, expected: int
) -> None:
    assert (
        releases_for(visitor_of(known_fields(fields)), "/a.js", "/s", state_after(2), now)[0].number
        == expected
    )


@pytest.mark.parametrize(("site", "root", "path"), [("/s", "", "/s"), ("/s", "/s", "/"), ("/ü;x", "", "/")])
def test_release_cookie_path_covers_the_sites_urls(site: str, root: str, path: str) -> None:
    assert f"; Path={path}; " in set_cookie(site, root, "x")


@pytest.mark.parametrize(
    ("path", "numbers"), [("/s/.env.js", [2]), ("/s/.git/a.css", [2]), ("/s/.well-known/a.js", [2, 1])]
)
def test_hidden_files_have_no_grace_period(path: str, numbers: list[int]) -> None:
    state = state_after(2)
    releases = releases_for(Visitor(False, ()), path, "/s", state, state.current.shown_at + 10)
    assert [release.number for release in releases] == numbers
