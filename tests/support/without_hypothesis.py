"""A stand-in for a missing Hypothesis, which skips the property tests but not the rest of their modules."""

import sys
from unittest.mock import MagicMock

import pytest


def install():
    skip = pytest.mark.skip(reason="this property test needs Hypothesis: pip install hypothesis")
    hypothesis = MagicMock()
    hypothesis.given = lambda *_, **__: skip
    hypothesis.settings.side_effect = hypothesis.example = lambda *_, **__: lambda test: test
    hypothesis.stateful.RuleBasedStateMachine = type("Machine", (), {"TestCase": skip(_never_run)})
    sys.modules["hypothesis"] = hypothesis
    sys.modules["hypothesis.stateful"] = hypothesis.stateful


def _never_run():
    raise AssertionError("a state machine test was run without Hypothesis")
