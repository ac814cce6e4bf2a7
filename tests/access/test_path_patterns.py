"""How many patterns a path is tested against. test_site_rules.py checks which ones match."""

import pytest

from dws.access.path_patterns import Pattern, RuleIndex


@pytest.mark.parametrize(
    ("form", "path"),
    [
        ("/blog/old-{}", "/blog/old-500"), ("/:lang/old-{}", "/de/old-500"), ("/old-{}-*", "/old-500-a/b"),
        ("/*.x{}", "/a/b.x500"), ("/*/old-{}/:id", "/a/b/old-500/7/"), ("/blog/:slug.{}", "/blog/a.500"),
    ],
)  # fmt: skip
def test_a_path_is_tested_against_one_of_a_thousand_similar_patterns(form, path, monkeypatch):
    index = RuleIndex((Pattern(form.format(number)), number) for number in range(1_000))
    tested, match = [], Pattern.match_segments
    monkeypatch.setattr(Pattern, "match_segments", lambda *given: tested.append(given) or match(*given))
    assert [number for number, _ in index.matching(path)] == [500]
    assert not list(index.matching("/blog/missing"))
    assert len(tested) == 1
