"""Reports name failures in words, and keep each failure's kind for programs."""

import json

import pytest

from loadgen.failure_labels import label_of
from loadgen.measured import Failure
from loadgen.reports.html_report import to_html
from loadgen.reports.report import from_json, to_json
from loadgen.reports.text import to_text
from tests.loadgen.reports.test_report import client, report, tally


@pytest.mark.parametrize(
    ("kind", "label"),
    [
        ("IntegrityError", "wrong checksum"),
        ("TooFewServers", "too few servers"),
        ("JSONDecodeError", "JSON decode error"),
        ("_Out_of_stock", "out of stock"),
        ("HTTP 503", "HTTP 503"),
        ("Sold out at eBay", "Sold out at eBay"),
    ],
)
def test_label_consists_of_words(kind: str, label: str) -> None:
    assert label_of(kind) == label


def test_saved_report_without_labels_is_shown_with_labels_and_keeps_its_kinds() -> None:
    failed = tally(failures=[Failure("NotSent", 2, 1.5, "the queue was full")])
    saved = to_json(report(client(0, tallies={"download": failed}))).replace(b',"label":"not sent"', b"")
    assert b"label" not in saved
    opened = from_json(saved)
    for shown in (to_text(opened), to_html(opened)):
        assert "not sent" in shown
        assert "NotSent" not in shown
    [failure] = json.loads(to_json(opened))["summary"]["failures"]
    assert (failure["kind"], failure["label"]) == ("NotSent", "not sent")


def test_failure_cannot_send_control_sequences_to_the_terminal() -> None:
    failed = tally(failures=[Failure("a\x1b[2J", 1, 1.5, "b\x1b[2J")])
    assert "\x1b" not in to_text(report(client(0, tallies={"download": failed})))
