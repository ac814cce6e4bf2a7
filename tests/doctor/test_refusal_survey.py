"""What a stranger who knows the id of an access key can make doctor say."""

import json
from contextlib import closing

import pytest

from dws.doctor.background import Examiner
from dws.doctor.diagnosis import TimeLimits
from tests.support.launcher.launch import launch
from tests.support.waiting import until
from tests.web.console.api_client import Api

pytestmark = pytest.mark.slow


def test_refusals_give_a_notice_that_the_checks_for_alerts_do_not_see(tmp_path):
    with launch(tmp_path) as cluster:
        key = cluster.admin.create_access_key("app", read=["/data/"]).key
        stranger = Api(cluster.console, f"dwskey:{key.id}:wrong")
        assert {stranger.send("GET", "buckets").status for _ in range(5)} == {401}

        def refusals():
            found = json.loads(cluster.command("doctor", "--json").stdout)
            assert "refused" not in json.dumps(found["problems"])
            return [it for it in found["notices"] if it["code"] == "access-key-refused"]

        [found] = until(refusals, "doctor mentions the key")
        assert found["where"] == "app" and "secret" in found["text"]
        with closing(Examiner(cluster.endpoint, cluster.keys, TimeLimits())) as examiner:
            assert "access-key-refused" not in [it.code for it in examiner.diagnose()[0].notices]
