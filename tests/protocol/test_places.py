"""Places as people type them."""

import pytest

from dws.protocol.places import full_place, nearness, parse_place


@pytest.mark.parametrize(
    ("typed", "place"),
    [
        ("", ""), (" /North / Room  2/\r\n", "north/room 2"), ("north\\room-2", "north/room-2"),
        ("Zu\u0308rich", "zürich"), ("मुंबई//1", "मुंबई/1"),
    ],
)  # fmt: skip
def test_place_is_normalised_to_a_canonical_spelling(typed: str, place: str) -> None:
    assert parse_place(typed) == place == parse_place(place)


@pytest.mark.parametrize(
    ("typed", "cause"), [("north,south", "','"), ("a\x1b", "x1b"), ("a/" * 7, "6 parts"), ("a" * 201, "200")]
)
def test_invalid_place_is_refused_with_the_cause(typed: str, cause: str) -> None:
    with pytest.raises(ValueError, match=cause):
        parse_place(typed)


@pytest.mark.parametrize(("said", "whole"), [("", "h7"), ("north", "north/h7"), ("north/h7", "north/h7")])
def test_a_servers_place_ends_with_its_host(said: str, whole: str) -> None:
    assert full_place(said, "tcp://H7:5610") == whole


@pytest.mark.parametrize(("other", "parts"), [("", 0), ("s/1", 0), ("nn", 0), ("n/2", 1), ("n/1/h", 2)])
def test_nearness_counts_the_common_leading_parts_of_two_places(other: str, parts: int) -> None:
    assert nearness("n/1", other) == nearness(other, "n/1") == parts
