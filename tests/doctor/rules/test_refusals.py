"""Doctor's notice about an access key whose requests keep being refused."""

import pytest
from msgspec.structs import replace

from dws.doctor.rules.tenancy import refused_key_findings
from dws.logs.entries import RequestEntry

NOW = 1_800_000_000.0
REFUSAL = RequestEntry(NOW, "one", "192.0.2.1", "s3.test", "", "data", "GET", "/data/a", 403, "app", "why")


def requests(count, age_s=0, **fields):
    return [replace(REFUSAL, at=NOW - age_s, **fields)] * count


@pytest.mark.parametrize(
    ("entries", "keys"),
    [
        pytest.param(requests(5), ["app"], id="a burst"),
        pytest.param(requests(5, status=401), ["app"], id="a wrong token"),
        pytest.param(requests(4, 3000) + requests(1, 600), ["app"], id="a periodic job"),
        pytest.param(requests(5, key="b") + requests(5, key="a"), ["a", "b"], id="two keys"),
        pytest.param(requests(4), [], id="a few mistakes"),
        pytest.param(requests(3, key="a") + requests(3, key="b"), [], id="a few mistakes of each key"),
        pytest.param(requests(100, 1000), [], id="a corrected mistake"),
        pytest.param(requests(100, 3700) + requests(1), [], id="an old mistake and a new one"),
        pytest.param(requests(100, key=""), [], id="no known key"),
        *(pytest.param(requests(100, status=it), [], id=str(it)) for it in (200, 404, 409, 412, 416, 503)),
    ],
)
def test_only_repeated_and_recent_refusals_of_a_known_key_are_mentioned(entries, keys):
    found = refused_key_findings(entries, NOW)
    assert [(it.level, it.where) for it in found] == [("notice", key) for key in keys]


def test_notice_has_the_count_the_latest_reason_and_the_command():
    entries = requests(3, 60) + requests(1, 5, reason="the secret is wrong") + requests(3, 30)
    [found] = refused_key_findings(entries + requests(1, status=404), NOW)
    assert "at least 7 requests" in found.text and found.text.endswith(": the secret is wrong")
    assert "`dws logs --key app`" in found.next
