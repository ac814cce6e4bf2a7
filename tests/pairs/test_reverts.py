"""The reverts in reverts.toml keep up with the code that they change."""

import ast

import pytest

from tests.pairs.reverts import REVERTS, ROOT


@pytest.mark.parametrize("fault", REVERTS)
def test_revert_applies_to_exactly_one_place(fault: str) -> None:
    revert = REVERTS[fault]
    source = (ROOT / revert.file).read_text("utf-8")
    assert source.count(revert.fixed) == 1, f"{revert.file} has changed; update tests/pairs/reverts.toml"
    ast.parse(source.replace(revert.fixed, revert.faulty))
