"""The subject and the text of a message."""

from random import Random

import pytest
from msgspec.structs import replace

from dws.doctor.alerts.rendering import (
    as_chat_html,
    as_code_block,
    as_paragraphs,
    as_plain,
    subject_of,
    text_of,
)
from tests.doctor.alerts.samples import PROBLEM, problem


def test_subject_names_the_most_important_alert():
    message = replace(PROBLEM, resolved=problem("disk").new, ongoing=problem("backup").new)
    assert subject_of(message) == "dws shop: Problem: h2 is down"
    assert subject_of(replace(message, new=message.new * 3)).endswith("h2 is down (and 2 more)")
    assert subject_of(replace(message, new=())) == "dws shop: Resolved: disk"
    assert subject_of(replace(message, new=(), resolved=())) == "dws shop: Still a problem: backup"


@pytest.mark.parametrize("markup", [as_plain, as_chat_html, as_code_block, as_paragraphs])
def test_long_message_keeps_its_first_alert_and_counts_the_rest(markup):
    random = Random(1)
    for limit in (1000, 2000, 3500):
        name = "".join(random.choices("`<&@\n😀a\u202e", k=1000))
        text = text_of(problem(*[f"/{name} is lost"] * 50), markup, limit)
        assert len(text.encode()) <= limit
        assert "dws host ls" in text and f"And {50 - text.count('is lost')} more" in text
        assert "\u202e" not in text
        assert markup is not as_code_block or text.count("``") == 2


def test_remedy_is_never_cut():
    assert "dws rm" not in text_of(problem("lost", remedy="dws rm " + "/a" * 900), as_plain, 1000)
