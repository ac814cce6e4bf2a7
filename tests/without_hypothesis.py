"""A stand-in for a missing Hypothesis, which skips the property tests but not the rest of their modules."""

import sys
from unittest.mock import MagicMock

import pytest


def install():
    hypothesis = MagicMock()
    hypothesis.given = lambda *_, **__: lambda test: _skipped_test()
    hypothesis.settings.side_effect = hypothesis.example = lambda *_, **__: lambda test: test
    hypothesis.stateful.RuleBasedStateMachine = type("Machine", (), {"TestCase": _skipped_test()})
    sys.modules["hypothesis"] = hypothesis
    sys.modules["hypothesis.stateful"] = hypothesis.stateful


def _skipped_test():
    @pytest.mark.skip(reason="this property test needs Hypothesis: pip install hypothesis")
    def test():
        raise AssertionError("a skipped test was run")

    return test
